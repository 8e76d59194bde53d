// Removes a tenant, with the steps of "Offboard a tenant" in docs/tenants.md. Returns whether it is gone.
import type { Client } from "raftq";

export async function offboard<App>(raftq: Client<App>, path: string, group: string): Promise<boolean> {
  const tenant = { path, group };
  for await (const _ of raftq.pages("POST", "/v1/cancel", tenant));
  await raftq.request("POST", "/v1/groups/configure", tenant); // removes its plans
  await raftq.request("POST", "/v1/groups/resume", tenant);
  for await (const _ of raftq.pages("POST", "/v1/delete-tasks", tenant));
  for await (const page of raftq.pages("GET", "/v1/jobs", { ...tenant, omit_values: true })) {
    if (page.tasks.some((job) => job.state !== "failed")) return false;
  }
  for await (const page of raftq.pages("POST", "/v1/delete-tasks", { ...tenant, force: true })) {
    if (page.workflows) return false; // cleanup remains, such as a failed refund
  }
  await raftq.request("POST", "/v1/history/delete", tenant);
  return true;
}
