/**
 * The side of a page session that has the connection. In a large database, it runs in a thread of its own, from the
 * socket to the compressed chunks. page-session.ts is the side of the main thread.
 */
import type { MessagePort } from 'node:worker_threads'
import pg from 'pg'
import { errors, HoldfastError, messageOf } from '../../../core/errors.ts'
import { beginReading } from '../../../postgres/backup/snapshot-readers.ts'
import { type Client, closeSession, connectPrepared } from '../../../postgres/connection/client.ts'
import { copyOut, type CopyReceiver } from '../../../postgres/dump/copy-out.ts'
import { RowDigest } from '../../../postgres/verify/row-digest.ts'
import type { ChunkSettings } from '../../../repository/delta/chunk-cutter.ts'
import {
  type ChunkMessage,
  type ChunkReceipt,
  type ChunkSender,
  createChunkSender,
} from '../../../repository/delta/chunk-port.ts'
import { type TableLayout, TableWriter, type WrittenTable } from './table-writer.ts'

/** A COPY statement, and the settings that apply only to it. */
export interface CopyStatement {
  text: string
  settings: string
}

/** The methods that the main thread can call, one at a time. */
export type ReaderCommands = Omit<TableReader, 'giveWay'>

export type ReaderRequest =
  | { kind: 'call'; name: keyof ReaderCommands; args: unknown[] }
  | { kind: 'give-way' }
  | ChunkReceipt

/** An error as a message. It has `holdfast` if it was a `HoldfastError`. */
export interface ReaderFailure {
  message: string
  holdfast?: Pick<HoldfastError, 'code'> & Partial<HoldfastError>
  /** The SQLSTATE of an error of the server. */
  code?: string
  /** True if only a statement has failed, and the session can still be used. */
  isRolledBack: boolean
}

export type ReaderMessage =
  | ChunkMessage
  | { kind: 'progress' }
  | { kind: 'result'; value: unknown }
  | { kind: 'failure'; failure: ReaderFailure }

const PROGRESS_INTERVAL_MS = 200
const QUERY_CANCELED = '57014'

/** Signals that a statement has failed, and was rolled back. */
class RolledBackError extends Error {}

/** Answers the requests on `port`. Closing the port closes the connection, even during a query. */
export function serveTableReader(port: MessagePort): void {
  const reader = new TableReader(port)
  port.on('message', async (request: ReaderRequest) => {
    if (request.kind === 'give-way') reader.giveWay()
    if (request.kind !== 'call') return
    const answer = await (Reflect.apply(reader[request.name], reader, request.args) as Promise<unknown>).then(
      (value): ReaderMessage => ({ kind: 'result', value }),
      (error: unknown): ReaderMessage => ({ kind: 'failure', failure: describeFailure(error) }),
    )
    port.postMessage(answer)
  })
}

/** A message keeps neither the class of an error nor its own fields. */
function describeFailure(thrown: unknown): ReaderFailure {
  const isRolledBack = thrown instanceof RolledBackError
  const error = isRolledBack ? thrown.cause : thrown
  if (error instanceof HoldfastError) return { message: error.message, holdfast: { ...error }, isRolledBack }
  if (!(error instanceof pg.DatabaseError)) return { message: messageOf(error), isRolledBack }
  return { message: [error.message, error.detail].filter(Boolean).join(': '), code: error.code, isRolledBack }
}

class TableReader {
  readonly #port: MessagePort
  readonly #closed = new AbortController()
  #client!: Client
  #output!: ChunkSender
  #table!: TableWriter
  #copiedRows: number | undefined
  /** If the server ends an idle session, the next query fails without the reason. */
  #ending: unknown
  /** Makes the running statement discard the rest of its rows. */
  #discardRows = () => {}
  #lastProgressAt = 0

  constructor(port: MessagePort) {
    this.#port = port
    port.once('close', () => this.#closed.abort())
  }

  /** @param connection - The result of `prepareThreadConnection`. */
  async open(connection: string, snapshot: string): Promise<void> {
    this.#client = await connectPrepared(connection, { signal: this.#closed.signal, hasReadBuffer: true })
    this.#client.on('error', (error) => {
      this.#ending ??= error
    })
    // A lock timeout of zero would mean no limit.
    await beginReading(this.#client, { snapshot, lockWaitMs: 1 })
  }

  /** Runs statements without parameters, and returns the column names and the rows of each. */
  async query(text: string): Promise<{ names: string[]; rows: unknown[][] }[]> {
    if (this.#ending) throw this.#ending
    const results = [await this.#client.query({ text, rowMode: 'array' })].flat()
    return results.map(({ fields, rows }) => ({ names: fields.map(({ name }) => name), rows }))
  }

  /** Returns a short output, which must be ASCII. */
  async readText(statement: CopyStatement): Promise<string> {
    let bytes = Buffer.alloc(1024)
    let filled = 0
    await this.#copy(statement, {
      add(chunk, _, from, to) {
        if (filled + to - from > bytes.length) bytes = Buffer.concat([bytes], 2 * (filled + to - from))
        filled += chunk.copy(bytes, filled, from, to)
      },
      pause: () => undefined,
    })
    return bytes.toString('latin1', 0, filled)
  }

  async digestRows(statement: CopyStatement): Promise<{ rows: number; digest: string }> {
    const read = new RowDigest()
    await this.#copy(statement, { add: (_, view, from, to) => read.update(view, from, to), pause: () => undefined })
    return { rows: read.rows, digest: read.digest() }
  }

  /** Starts the stream of chunks that has the text of all tables. */
  async openOutput(settings: ChunkSettings): Promise<void> {
    this.#output = createChunkSender(this.#port, settings)
  }

  async beginTable(layout: TableLayout): Promise<void> {
    this.#table = new TableWriter(this.#output.cutter, layout)
    this.#copiedRows = undefined
  }

  /** Writes the output of `selectRows` to the current table. */
  async writeSelected(statement: CopyStatement): Promise<void> {
    const table = this.#table
    const add: CopyReceiver['add'] = (chunk, view, from, to) => table.addSelected(chunk, view, from, to)
    const rows = await this.#copy(statement, { add, pause: () => this.#pauseOutput() })
    if (rows !== table.readRows)
      throw errors.unexpected(`the server has sent ${rows} rows, but ${table.readRows} were written`)
  }

  /** Completes the current table from a COPY of all its rows. */
  async writeCopied(statement: CopyStatement): Promise<void> {
    const table = this.#table
    const add: CopyReceiver['add'] = (chunk, view, from, to) => table.addCopied(chunk, view, from, to)
    this.#copiedRows = await this.#copy(statement, { add, pause: () => this.#pauseOutput() })
  }

  async endTable(): Promise<WrittenTable> {
    return this.#table.end(this.#copiedRows)
  }

  async close(): Promise<void> {
    await closeSession(this.#client)
  }

  /**
   * Makes the running statement fail. A server notices a cancellation only while it can send, so the rest of the output
   * is read and dropped, even if the upload has stalled.
   */
  giveWay(): void {
    this.#discardRows()
  }

  #pauseOutput(): Promise<void> | undefined {
    this.#table.pause()
    return this.#output.drain()
  }

  /**
   * Runs a COPY after the savepoint `pages`, and returns its number of rows.
   *
   * @throws RolledBackError if the server reports an error, or after `giveWay`.
   */
  async #copy({ text, settings }: CopyStatement, receiver: CopyReceiver): Promise<number> {
    await this.query(settings)
    let isDiscarding = false
    let resume = () => {}
    this.#discardRows = () => {
      isDiscarding = true
      resume()
    }
    const outcome = await copyOut(this.#client, text, {
      add(chunk, view, from, to) {
        if (!isDiscarding) receiver.add(chunk, view, from, to)
      },
      pause: () => {
        this.#reportProgress()
        const drained = isDiscarding ? undefined : receiver.pause()
        if (!drained) return undefined
        return new Promise<void>((resolve) => {
          resume = resolve
          void drained.then(() => resolve())
        })
      },
    }).catch((error: unknown) => (error instanceof pg.DatabaseError ? error : Promise.reject(error)))

    // The rollback releases the index locks, and ends the effect of an error. A late cancellation can hit it too.
    const rollBack = () => this.#client.query('rollback to pages')
    await rollBack()
      .catch((error) => (error.code === QUERY_CANCELED ? rollBack() : Promise.reject(error)))
      .catch((error: unknown) => Promise.reject(typeof outcome === 'number' ? error : outcome))

    if (typeof outcome === 'number' && !isDiscarding) return outcome
    throw new RolledBackError('', { cause: typeof outcome === 'number' ? new Error('it was cancelled') : outcome })
  }

  /** Rows that produce no chunks yet must not look like a stall. */
  #reportProgress(): void {
    const now = performance.now()
    if (now < this.#lastProgressAt + PROGRESS_INTERVAL_MS) return
    this.#lastProgressAt = now
    this.#port.postMessage({ kind: 'progress' } satisfies ReaderMessage)
  }
}
