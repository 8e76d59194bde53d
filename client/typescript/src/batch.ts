// Orders the concurrent writes of a worker, and combines them, because a request costs far more than one job in it.
import { setImmediate } from "node:timers/promises";

const MAX_ITEMS = 100;

/**
 * Returns a function that sends an item with the others that are due, and resolves to the reply for all of them.
 * One batch is in flight at a time. If it is refused, each item is sent alone, so that only the one at fault fails.
 */
export function batched<T, R>(send: (items: T[]) => Promise<R>): (item: T) => Promise<R> {
  const queue: { item: T; resolve(reply: Promise<R>): void }[] = [];
  let isSending = false;

  async function flush(): Promise<void> {
    isSending = true;
    while (queue.length) {
      await setImmediate(); // lets the other jobs of this turn of the event loop join
      const batch = queue.splice(0, MAX_ITEMS);
      const reply = send(batch.map(({ item }) => item));
      const [{ status }] = await Promise.allSettled([reply]);
      for (const { item, resolve } of batch) resolve(status === "rejected" && batch.length > 1 ? send([item]) : reply);
    }
    isSending = false;
  }

  return (item) =>
    new Promise((resolve) => {
      queue.push({ item, resolve });
      if (!isSending) void flush();
    });
}

/** Returns a function that starts each action once the earlier ones have settled. */
export function serial(): <T>(action: () => Promise<T>) => Promise<T> {
  let last: Promise<unknown> = Promise.resolve();
  return (action) => {
    const done = last.then(action);
    last = done.catch(() => {});
    return done;
  };
}
