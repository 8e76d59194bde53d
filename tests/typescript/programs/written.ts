// Uses the types generated from tests/support/apps/written.py. A test appends the JSON that Python
// writes. It never runs.
import type { TestsSupportAppsWritten as Written } from "./written_types.js";

declare const event: Written["/written/event_external"]["args"]["given"];
(event.type === "down" ? event.probe : event.downtime) satisfies string;

declare const invoices: Written["/written/invoice"]["result"];
// @ts-expect-error a computed field is not stored
invoices.a.total;
