// Generates src/wire.ts, the types of the HTTP API, from its OpenAPI specification.
import { writeFileSync } from "node:fs";
import openapiTypes, { astToString, COMMENT_HEADER } from "openapi-typescript";

const types = await openapiTypes(new URL("../../../docs/openapi.json", import.meta.url), {
  defaultNonNullable: false,
  emptyObjectsUnknown: true,
  rootTypes: true,
  rootTypesNoSchemaPrefix: true,
});
// That name would hide TypeScript's own `Record`, which the other types use.
const source = astToString(types).replace("export type Record =", "export type HistoryRecord =");
writeFileSync("src/wire.ts", COMMENT_HEADER + source);
