// What a worker tells a shared limit: the real cost of a run, and whether a refused call holds back the other jobs.
import { Snooze } from "./errors.ts";
import type { Cost } from "./types.ts";

const UNIT = /^[a-z][a-z0-9_]{0,31}$/;
const MAX_UNITS = 4;
const MAX_COST = 10 ** 12;
const MAX_REMEMBERED_JOBS = 10_000; // a forgotten job pauses the limit once more

/** Returns the sum of two costs. Throws if a node would refuse `added`, because that would lose the job's outcome. */
export function addCost(sum: Cost | undefined, added: Cost): Cost {
  if (Object.prototype.toString.call(added) !== "[object Object]")
    throw new TypeError("a cost has amounts by unit, such as { tokens: 1200 }");
  const sums = new Map(Object.entries(sum ?? {}));
  for (const [unit, amount] of Object.entries(added)) {
    if (!UNIT.test(unit)) throw new TypeError(`a unit has up to 32 lowercase letters, digits and "_", unlike ${unit}`);
    if (!Number.isInteger(amount) || amount < 0 || amount > MAX_COST)
      throw new RangeError(`${unit} must be an integer from 0 to ${MAX_COST}, not ${amount}`);
    sums.set(unit, Math.min((sums.get(unit) ?? 0) + amount, MAX_COST));
  }
  if (sums.size > MAX_UNITS) throw new RangeError(`a cost has at most ${MAX_UNITS} units`);
  return Object.fromEntries(sums);
}

/** Returns the cost that refunds an estimate. */
export function refundOf(estimate: Cost | undefined): Cost | undefined {
  return estimate && Object.fromEntries(Object.keys(estimate).map((unit) => [unit, 0]));
}

/** Keeps a job that the API always refuses from pausing its limit forever, by the rules of Python's `outages.py`. */
export class Refusals {
  readonly #firstRefusals = new Map<string, number>(); // by job, ordered by its last refusal
  #ticks = 0; // orders the starts and refusals of runs
  #workedAt = 0; // the latest start of a run that has succeeded
  #pauses = 0; // since the last success
  #repeats = 0; // the refusals since the last pause that were not a job's first

  noteStart(): number {
    return ++this.#ticks;
  }

  noteSuccess(id: string, beganAt: number): void {
    this.#workedAt = Math.max(this.#workedAt, beganAt);
    this.#firstRefusals.delete(id);
    this.#pauses = this.#repeats = 0;
  }

  /** Returns a job's snooze of the limit, or one that holds back only that job. */
  narrowed(id: string, snooze: Snooze): Snooze {
    const now = ++this.#ticks;
    const first = this.#firstRefusals.get(id) ?? now;
    this.#firstRefusals.delete(id);
    this.#firstRefusals.set(id, first);
    if (this.#firstRefusals.size > MAX_REMEMBERED_JOBS)
      this.#firstRefusals.delete(this.#firstRefusals.keys().next().value!);
    // The lowest set bit of 1, 2, 3, … is the series 1, 2, 1, 4, …
    if (first < this.#workedAt || (first < now && ++this.#repeats < (this.#pauses & -this.#pauses)))
      return new Snooze(snooze.delayMs, { reason: snooze.message });
    this.#pauses++;
    this.#repeats = 0;
    return snooze;
  }
}
