import { test } from "@jest/globals";
import { scenario } from "./scenario";

test("raftq runs jobs", () => scenario());
