export { Client, type Job } from "./client.ts";
export { RaftqError, Reject, RetryError, Snooze } from "./errors.ts";
export type { Fields, Method, PagedPath, Path, Reply } from "./routes.ts";
export type * from "./types.ts";
export type * as wire from "./wire.ts";
