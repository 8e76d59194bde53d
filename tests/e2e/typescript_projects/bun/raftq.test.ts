import { test } from "bun:test";
import { scenario } from "./scenario";

test("raftq runs jobs", () => scenario());
