import { test } from "vitest";
import { scenario } from "./scenario";

test("raftq runs jobs", () => scenario());
