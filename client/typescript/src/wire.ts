// The documents of the HTTP API, with the names that its OpenAPI specification has. Each lists only the common fields.
// Times are milliseconds since the Unix epoch.

/** Later versions of the node can add words. */
type Extensible<Known extends string> = Known | (string & {});
type EndState = "finished" | "failed" | "cancelled";

export type Target = { id: string; version: number };

export interface Task extends Target {
  queue: string;
  at: number;
  value?: unknown;
  value_b64?: string;
  attempt?: number;
  err?: string;
  claims?: number;
  expired_leases?: number;
  created?: number;
  modified?: number;
  key?: string;
  group?: string;
  kind?: string;
  headers?: Record<string, string>;
  job_header?: unknown;
  cancelled?: string;
  duplicate?: boolean;
}

export interface Insert {
  queue: string;
  id?: string;
  value?: unknown;
  value_b64?: string;
  at?: number;
  delay_ms?: number;
  priority?: number;
  group?: string;
  key?: string;
  if_key_exists?: "fail" | "keep" | "replace" | "replace_failed" | "replace_failed_or_fail";
  after?: string[];
  after_needs?: "end" | "result" | "success";
  expires_ms?: number;
  keep_ms?: number;
  headers?: Record<string, string>;
  kind?: "job" | "task" | "workflow";
  job_header?: Record<string, unknown>;
}

export interface Change extends Target {
  queue?: string;
  value?: unknown;
  at?: number;
  delay_ms?: number;
  lease_ms?: number;
  priority?: number;
  attempt?: number;
  err?: string;
  log?: string;
  job_header?: Record<string, unknown>;
  expired_leases?: number;
  reset_claims?: boolean;
  status?: unknown;
  snooze?: "group" | "queue";
  snooze_reason?: string;
}

export type JobCompletion = Target & { result?: unknown; error?: string; log?: string };
export type Emit = { id: string; claims: number; offset: number; chunks?: unknown[]; mark?: "keep" };

export interface ModifyRequest {
  claimant?: string;
  inserts?: Insert[];
  changes?: Change[];
  deletes?: Target[];
  depends?: Target[];
  completions?: JobCompletion[];
  emits?: Emit[];
  dry_run?: boolean;
}

export interface StartWorkflowRequest extends Omit<Insert, "queue" | "id" | "value" | "value_b64" | "kind"> {
  workflow: string;
  arguments?: Record<string, unknown>;
  if_key_exists?: "keep" | "replace";
  job_header?: { traceparent?: string };
}

export interface SignalWorkflowRequest {
  workflow?: string;
  key?: string;
  id?: string;
  name: string;
  value?: unknown;
  signal_id?: string;
  by?: string;
  wait_ms?: number;
}

export interface SetScheduleRequest extends DeleteScheduleRequest, Pick<Insert, "priority" | "keep_ms" | "expires_ms"> {
  schedule: string;
  arguments?: unknown;
  timezone?: string;
  overlap?: boolean;
  start?: number;
  end?: number;
  jitter_ms?: number;
}

export type DeleteScheduleRequest = { queue: string; key: string; group?: string };
export type ModifyReply = { inserted: Task[]; changed: Task[] };
export type ClaimRequest = { queues: string[]; claimant?: string; limit?: number; lease_ms?: number; wait_ms?: number };
export type ClaimReply = { tasks: Task[] };
export type RenewReply = { renewed: Task[] };
export type ActionReply = { results: { outcome: string; detail?: string }[] };
export type StartWorkflowReply = { id: string; duplicate: boolean };
export type DeliveryReply = { accepted: boolean; state?: string; reason?: string; reply?: unknown };
export type ScheduleReply = { due: number | null };
export type DeleteScheduleReply = { deleted: boolean };
export type StreamReply = { events: StreamEvent[]; cursor: number };

export interface Job {
  id: string;
  queue: string;
  state: Extensible<"waiting" | "scheduled" | "retrying" | "blocked" | "running" | "suspended" | EndState>;
  attempt: number;
  arguments: unknown;
  progress?: unknown;
  result?: unknown;
  error?: string;
}

export interface StreamEvent {
  /** After `retry` or `discard`, drop the earlier chunks with the same `step`. */
  type: Extensible<"chunk" | "retry" | "discard" | "truncated" | "end">;
  cursor: number;
  value?: unknown;
  step?: string;
  state?: Extensible<EndState>;
}

export interface ProblemDetails {
  code: string;
  detail: string;
  retryable: boolean;
  field?: string;
  retry_after_ms?: number;
  failed?: { part: string; index: number; id: string; reason: string }[];
}
