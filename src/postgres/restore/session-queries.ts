/**
 * The query functions for code that works on restored data. They take only an open session, so that each session comes
 * from `withRestoredSession` or `withLiveSession`. The lint keeps that code from importing connection/client.ts.
 */
import * as client from '../connection/client.ts'

export type Client = client.Client

/** Runs one statement with the parameters `values`, and returns its rows. */
export const queryRows: <Row extends object>(session: Client, text: string, ...values: unknown[]) => Promise<Row[]> =
  client.queryRows

/** Runs a query that always returns a row, and returns that row. */
export const queryRow: <Row extends object>(session: Client, text: string, ...values: unknown[]) => Promise<Row> =
  client.queryRow

/** Runs a query and returns the first column of each row. */
export const queryColumn: <T = string>(session: Client, text: string, ...values: unknown[]) => Promise<T[]> =
  client.queryColumn

/** Runs a query and returns its first value. If the query may return no row, `T` must include undefined. */
export const queryValue: <T = string>(session: Client, text: string, ...values: unknown[]) => Promise<T> =
  client.queryValue
