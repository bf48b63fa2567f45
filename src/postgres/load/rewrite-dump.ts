/**
 * Adapts the statements of a dump to the server that loads it: quotes the names that have become keywords, and maps the
 * roles of policies.
 */
import { createReadStream, createWriteStream } from 'node:fs'
import { rename } from 'node:fs/promises'
import { pipeline } from 'node:stream/promises'
import { listNewKeywords } from '../sql/keywords.ts'
import { parseMajorVersion, readServerVersion } from '../programs.ts'
import { mapRoles } from '../sql/role-mapping.ts'
import { quoteWords } from '../sql/sql-text.ts'
import { ScriptCursor } from '../dump/parse-sql-script.ts'
import type { LoadJob } from './load-job.ts'

/** Returns a function that adapts SQL of the dump. It receives and returns one character per byte, as in latin1. */
export async function createRewriter({ connection, manifest, login }: LoadJob): Promise<(sql: string) => string> {
  const isNewer =
    parseMajorVersion(await readServerVersion(connection)) > parseMajorVersion(manifest.versions['postgresql'] ?? '0')
  // Without quotes, such a name is a syntax error in a table, and can mean a function in a policy or a view.
  const keywords = isNewer ? await listNewKeywords(connection) : new Set<string>()
  return (original) => {
    const sql = keywords.size > 0 ? quoteWords(original, (word) => keywords.has(word)) : original
    if (!login || !/^CREATE (?:POLICY|USER MAPPING) /.test(sql)) return sql
    // The administrator maps the roles of the other statements when it assigns the owners.
    const mapped = mapRoles(sql, login.mapping)
    if (mapped.includes(' AS RESTRICTIVE ')) login.restrictivePolicies.add(mapped)
    return mapped
  }
}

/** Replaces the bytes from `start` up to but excluding `end`. */
interface FileEdit {
  start: number
  end: number
  bytes: Buffer
}

/** Applies edits, which are in ascending order, to a file. It is copied unless there are none. */
export async function editFile(path: string, edits: readonly FileEdit[]): Promise<void> {
  if (edits.length === 0) return
  async function* readEdited() {
    let from = 0
    for (const { start, end, bytes } of edits) {
      if (start > from) yield* createReadStream(path, { start: from, end: start - 1 })
      yield bytes
      from = end
    }
    yield* createReadStream(path, { start: from })
  }
  await pipeline(readEdited, createWriteStream(`${path}.edited`, { flags: 'wx', mode: 0o600 }))
  await rename(`${path}.edited`, path)
}

/** Adapts the statements of an SQL script in its file. The rows of its COPY statements stay as they are. */
export async function rewriteScript(load: LoadJob, file: string): Promise<void> {
  const rewrite = await createRewriter(load)
  const cursor = new ScriptCursor(file, 'latin1')
  const edits: FileEdit[] = []
  try {
    for (;;) {
      const from = cursor.offset
      await cursor.moveUntil(() => cursor.offset > from && cursor.isBetweenStatements)
      if (cursor.offset === from) break
      const { statement, start } = cursor
      const rewritten = start < from ? statement : rewrite(statement)
      if (rewritten !== statement)
        edits.push({ start, end: start + statement.length, bytes: Buffer.from(rewritten, 'latin1') })
    }
  } finally {
    await cursor.close()
  }
  await editFile(file, edits)
}
