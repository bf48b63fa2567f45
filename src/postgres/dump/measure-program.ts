/**
 * Child process that prints the row counts and digests of a dump as JSON. A verification runs several at once, each on
 * its own core. The first argument selects the input:
 *
 * - `archive`: a pg_dump archive in the custom format on stdin.
 * - `rows`: the COPY text of one table on stdin.
 */
import { writeFileSync } from 'node:fs'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { RowDigest } from '../verify/row-digest.ts'
import { openArchive, readChunksSync } from './measure-archive.ts'

async function measure(mode: string | undefined): Promise<unknown> {
  const stdin = readChunksSync(0, Buffer.alloc(256 * 1024))
  if (mode === 'rows') {
    const digest = new RowDigest()
    for (const chunk of stdin) digest.updateFrom(chunk)
    return { rows: digest.rows, digest: digest.digest() }
  }
  const archive = await openArchive(stdin)
  for await (const _ of archive.read());
  return archive.measure()
}

measure(process.argv[2]).then(
  (result) => writeFileSync(1, JSON.stringify(result)),
  (error: unknown) => {
    // A truncated archive means that pg_dump failed. Print nothing, because a pipeline failure is attributed to the
    // stage that wrote to stderr.
    const isTruncated = error instanceof HoldfastError && error.details['isTruncated']
    if (!isTruncated) process.stderr.write(`${messageOf(error)}\n`)
    process.exitCode = 1
  },
)
