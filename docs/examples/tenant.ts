// Manages one tenant's plan, schedule and jobs. It belongs to the project of docs/typescript.md.
import { raftq } from "./client.ts";

const [path, queue, group, key] = ["/shop", "/shop/send_report", "acme", "acme/weekly"] as const;

// A plan replaces the function's limits for one tenant. A pause holds back the tenant's jobs.
await raftq.request("POST", "/v1/groups/configure", { queue, group, max_running: 20, rate: "50/s" });
await raftq.request("POST", "/v1/groups/pause", { path, group, reason: "unpaid invoice" });

// The function and a key identify a schedule. With `group`, another tenant's is refused.
await raftq.schedule(queue, key, "0 9 * * 1", { to: "ada@example.org" }, { group, timezone: "Europe/Berlin" });
await raftq.request("POST", "/v1/schedules/pause", { queue, key, group });
const { id } = await raftq.request("POST", "/v1/schedules/trigger", { queue, key, group }); // runs it now
for await (const page of raftq.pages("GET", "/v1/schedules", { path, group })) {
  for (const schedule of page.schedules) console.log(schedule.key, schedule.paused);
}

// If an id comes from a user, check whose job it is.
if ((await raftq.job(id).status()).group !== group) throw new Error("no such job");

for await (const page of raftq.pages("GET", "/v1/jobs", { path, group })) {
  for (const job of page.tasks) console.log(job.function, job.state);
}
for await (const _ of raftq.pages("POST", "/v1/cancel", { path, group }));
for await (const page of raftq.pages("GET", "/v1/history", { path, group })) {
  for (const record of page.records) console.log(record.queue, record.state);
}

await raftq.unschedule(queue, key, { group });
await raftq.request("POST", "/v1/groups/resume", { path, group });
