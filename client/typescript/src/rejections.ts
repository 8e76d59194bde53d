// A promise that a handler has not awaited can reject long after its job has finished, and then ends the process.
// A suspect that runs alone at that time would be blamed for the crash.
import { AsyncLocalStorage } from "node:async_hooks";

/** Calls `run`. An unhandled rejection that it has not caused takes effect only when it has ended. */
export async function postponingOtherRejections(run: () => Promise<void>, onPostponed: (reason: unknown) => void) {
  // With a listener, the application decides. Only Node.js is known to call listeners in the promise's context.
  if (process.listenerCount("unhandledRejection") || process.versions.bun) return run();
  const isInRun = new AsyncLocalStorage<true>();
  const reasons: unknown[] = [];
  const stopPostponing = () => {
    process.off("unhandledRejection", onRejection);
    for (const reason of reasons.splice(0)) void Promise.reject(reason);
  };
  const onRejection = (reason: unknown) => {
    reasons.unshift(reason); // Node.js prints only the first
    if (isInRun.getStore()) stopPostponing();
    else onPostponed(reason);
  };
  process.on("unhandledRejection", onRejection);
  try {
    await isInRun.run(true, run);
  } finally {
    isInRun.disable(); // it slows down every promise
    stopPostponing();
  }
}
