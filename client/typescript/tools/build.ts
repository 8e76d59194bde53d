// Builds what the packed file contains. DESIGN.md says why it has two formats.
import { execSync } from "node:child_process";
import { copyFileSync, rmSync, writeFileSync } from "node:fs";

const compile = (flags: string) => execSync(`tsc --project tsconfig.build.json ${flags}`, { stdio: "inherit" });

rmSync("dist", { recursive: true, force: true });
compile("--outDir dist/esm");
compile("--outDir dist/cjs --declaration --module commonjs --esModuleInterop --verbatimModuleSyntax false");
writeFileSync("dist/cjs/package.json", '{ "type": "commonjs", "sideEffects": false }\n');
copyFileSync("../../LICENSE", "LICENSE");
