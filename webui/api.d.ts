/**
 * The types of the REST API, as the global `Api`. Only `./run check` reads this file.
 *
 * Each schema keeps its name, as in `Api.TopicSummary`. `tools/api_types.py` generates those types.
 * The types below find an endpoint by its path. In the type of a path, `{}` stands for a name or an id.
 */

// biome-ignore-all lint/suspicious/noExplicitAny: Code that passes a path without a type stays unchecked.

import type { paths } from "../build/api_types/schema.js";

export * from "../build/api_types/schema.js";
export as namespace Api;

export type Method = "GET" | "POST" | "PUT" | "DELETE";

/** The paths that accept a method. They are relative to admin/v2/. */
export type Path<M extends Method = Method> = M extends Method
  ? { [P in keyof paths]: paths[P] extends Record<Lowercase<M>, object> ? P : never }[keyof paths]
  : never;

/** A request to an endpoint that exists. The default method is GET. */
export type Request = RequestOptions &
  ({ [M in Method]: { method: M; path: Path<M> } }[Method] | { method?: "GET"; path: Path<"GET"> });

interface RequestOptions {
  /** What `path` is relative to. Defaults to admin/v2/. */
  base?: string;
  query?: object;
  body?: unknown;
  /** JSON to send as written, instead of `body`. */
  bodyText?: string;
  /** The body of an upload. Only `sendFile` sends it. */
  file?: File;
  headers?: Record<string, string>;
  timeoutMs?: number;
  /** The response or row on which a change outside a dialog is based. See `Action` in kit/forms.js. */
  seen?: unknown;
}

type Endpoint<P, M extends Method> = P extends keyof paths ? paths[P][Lowercase<M>] : never;

/** The JSON body of an endpoint's successful response, or null if it has none. */
export type Response<P, M extends Method = "GET"> = keyof paths extends P
  ? any // The path has no type, so the endpoint is unknown.
  : SuccessBody<Endpoint<P, M>>;

type SuccessBody<E> = E extends { responses: infer R } ? JsonBody<R[keyof R]> : any;
type JsonBody<R> = R extends { content: { "application/json": infer Body } } ? Body : null;

/** The query parameters of a GET request. Only their names are checked, because many values come from the URL. */
export type Query<P> = keyof paths extends P ? object : QueryNames<Endpoint<P, "GET">>;

type QueryNames<E> = E extends { parameters: { query?: infer Q } } ? { [Name in keyof Q]?: unknown } : never;

/**
 * A function that appends its arguments to `Prefix`. A string literal stays in the type of the result, and
 * any other argument becomes `{}`. So pass a full name such as "acme/shop/orders" as one argument.
 * Without `NoInfer`, TypeScript would try to infer the arguments from all paths, which is slow.
 */
export type PathBuilder<Prefix extends string = ""> = <const Parts extends unknown[]>(
  this: NoInfer<MustExist<Join<Prefix, Parts>>>,
  ...parts: Parts
) => NoInfer<Known<Join<Prefix, Parts>>>;

/** Like `PathBuilder`, for a function whose first argument, such as a topic, is a part of `Prefix`. */
export type ScopedPathBuilder<Prefix extends string> = <const Parts extends unknown[]>(
  this: NoInfer<MustExist<Join<Prefix, Parts>>>,
  scope: unknown,
  ...parts: Parts
) => NoInfer<Known<Join<Prefix, Parts>>>;

/** Keep the alternatives that exist. If none does, `any` prevents further errors after that of `MustExist`. */
type Known<P> = [P & keyof paths] extends [never] ? any : P & keyof paths;

/** As the type of `this`, it makes a call fail with an error that names the path. */
type MustExist<P> = [P & keyof paths] extends [never] ? { unknownPath: P } : unknown;

type Join<Prefix extends string, Parts> = Parts extends []
  ? Prefix
  : Parts extends [infer First, ...infer Rest]
    ? Join<Prefix extends "" ? Part<First> : `${Prefix}/${Part<First>}`, Rest>
    : any; // The arguments were spread from an array.

/** Only a record whose key is a literal has a required property. */
type Part<T> = T extends string ? (Record<never, never> extends Record<T, true> ? "{}" : T) : "{}";
