// Calls that tsc must accept and refuse, with the types generated from tests/support/apps/catalog.py. It never runs.
import { Client, type Job } from "raftq";
import type { TestsSupportAppsCatalog as Catalog } from "./catalog.js";

const raftq = new Client<Catalog>("http://127.0.0.1:7677");
const box = { item: { title: "Lamp" } };
const price = { netAmount: 12 };

const quote = await raftq.enqueue("/catalog/quote", { box, price, day: "2030-01-31" });
(await quote.result()).netAmount satisfies string;
await raftq.enqueue("/catalog/tidy", {});
await raftq.enqueue("/catalog/weigh", { box: { item: { weight: 2 } } });
await raftq.enqueueMany("/catalog/index", [{ args: { item: { title: "Lamp", colour: "red" } } }]);
const order = await raftq.start("/catalog/ship", { order: 2n ** 60n }, { key: "7" });
(await order.result()).number satisfies number;
await raftq.work("/catalog/resize", ({ size: [width, height] }) => ({ netAmount: width * height }));

// @ts-expect-error a misspelled function
await raftq.enqueue("/catalog/qoute", { box, price });
// @ts-expect-error a misspelled optional argument
await raftq.enqueue("/catalog/quote", { box, price, dya: null });
// @ts-expect-error a misspelled optional field
await raftq.enqueueMany("/catalog/index", [{ args: { item: { title: "Lamp", color: "red" } } }]);
// @ts-expect-error a missing argument
await raftq.enqueue("/catalog/quote", { box });
// @ts-expect-error an argument of a function without any
await raftq.enqueue("/catalog/tidy", { box });
// @ts-expect-error a Date would be sent with its time
await raftq.enqueue("/catalog/quote", { box, price, day: new Date() });
// @ts-expect-error null is not the default
await raftq.enqueue("/catalog/resize", { size: [1, 2], fit: null });
// @ts-expect-error the other class that is named Box
await raftq.enqueue("/catalog/weigh", { box });
// @ts-expect-error only Python passes jobs as arguments
await raftq.enqueue("/catalog/total", { parts: [quote] });
// @ts-expect-error a misspelled option
await raftq.enqueue("/catalog/tidy", {}, { delay: 5 });
// @ts-expect-error a misspelled argument of a schedule
await raftq.schedule("/catalog/resize", "daily", "1d", { seize: [1, 2] });
// @ts-expect-error a misspelled field of a result
(await quote.result()).net_amount;
// @ts-expect-error a job is no workflow
await raftq.signal("/catalog/quote", "7", "approved");
// @ts-expect-error Python runs this function
await raftq.work("/catalog/tidy", () => null);
// @ts-expect-error a handler's misspelled argument
await raftq.work("/catalog/resize", ({ seize }) => price);
// @ts-expect-error a handler's wrong result
await raftq.work("/catalog/resize", () => "12");

(await raftq.request("GET", "/v1/jobs/{id}", { id: quote.id, wait_ms: 5 })).attempt satisfies number;
(await raftq.request("POST", "/v1/schedules/pause", { queue: "/catalog/tidy", key: "7" })).paused satisfies boolean;
for await (const page of raftq.pages("GET", "/v1/history", { group: "acme" })) page.records[0].id satisfies string;
// @ts-expect-error a misspelled path
await raftq.request("GET", "/v1/histroy", {});
// @ts-expect-error the path has another method
await raftq.request("GET", "/v1/cancel", {});
// @ts-expect-error the response is not JSON
await raftq.request("GET", "/metrics", {});
// @ts-expect-error the path's id is missing
await raftq.request("GET", "/v1/jobs/{id}", {});
// @ts-expect-error a misspelled filter
await raftq.request("GET", "/v1/history", { path: "/catalog", gruop: "acme" });
// @ts-expect-error a missing field of the body
await raftq.request("POST", "/v1/groups/pause", { path: "/catalog" });
// @ts-expect-error a misspelled field of a reply
(await raftq.request("GET", "/v1/jobs", {})).jobs;
// @ts-expect-error the reply has no pages
raftq.pages("GET", "/v1/time", {});

// A test can fake a handle.
const { status, cancel, stream } = quote;
({ id: "1", isNew: true, result: async () => 7, status, cancel, stream }) satisfies Job<number>;
