// The types of `request` and `pages`, which are looked up by method and path in the generated types of the HTTP API.
import type { paths } from "./wire.ts";

export type Method = "GET" | "POST" | "PUT" | "DELETE";

type At<T, Name> = Name extends keyof T ? NonNullable<T[Name]> : never;
type Json<T> = [T] extends [never] ? never : At<At<T, "content">, "application/json">;
type OrNone<T> = [T] extends [never] ? {} : T;
type Operation<M extends Method, P> = At<At<paths, P>, Lowercase<M>>;
type Parameters<M extends Method, P, Place> = OrNone<At<At<Operation<M, P>, "parameters">, Place>>;

/** The paths that respond to a method with JSON, such as `/v1/jobs/{id}`. */
export type Path<M extends Method> = { [P in keyof paths]: [Reply<M, P>] extends [never] ? never : P }[keyof paths];
/** Those whose replies come in pages. */
export type PagedPath<M extends Method> = { [P in Path<M>]: "next" extends keyof Reply<M, P> ? P : never }[Path<M>];
/** The fields of a request's path, query and body. The option `idempotencyKey` replaces the field. */
export type Fields<M extends Method, P> = Parameters<M, P, "path"> &
  Parameters<M, P, "query"> &
  Omit<OrNone<Json<At<Operation<M, P>, "requestBody">>>, "idempotency_key">;
export type Reply<M extends Method, P> = Json<At<At<Operation<M, P>, "responses">, 200>>;
