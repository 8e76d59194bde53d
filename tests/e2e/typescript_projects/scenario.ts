// What each project runs. `raftq-copy` is a second installation of the packed file, as in a monorepo.
import { equal, ok } from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { Client, RaftqError } from "raftq";
import * as copy from "raftq-copy";

export async function scenario(raftq: Client = new Client(process.env.RAFTQ_URL!)): Promise<void> {
  const queue = `/projects/${randomUUID()}`;
  const options = { group: "acme", keepMs: 60_000 };
  const stop = new AbortController();
  const handler = ({ id }: { id?: bigint }) => {
    if (!id) throw new copy.Reject("no id");
    return id + 1n;
  };
  const worker = raftq.work(queue, handler, { attempts: 2, stop: stop.signal, logger: { warn() {} } });
  try {
    equal(await (await raftq.enqueue(queue, { id: 2n ** 60n }, options)).result(), 2n ** 60n + 1n);

    const rejected = await raftq.enqueue(queue, {}, options);
    const error = await rejected.result().catch((error) => error);
    ok(copy.RaftqError !== RaftqError && error instanceof copy.RaftqError);
    equal((await rejected.status()).attempt, 1);

    let count = 0;
    for await (const page of raftq.pages("GET", "/v1/jobs", { queue, group: "acme", limit: 1 })) {
      count += page.tasks.length;
      // @ts-expect-error the compiler has found the generated types
      page.jobs;
    }
    equal(count, 2);
  } finally {
    stop.abort();
    await worker;
    raftq.close();
  }
}
