/**
 * Converts the pg_dump archive of a recovery point to an SQL script with pg_restore, without a server or a temporary
 * file.
 */
import { realpath } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import type { SqlFormat } from '../../core/points/sql-formats.ts'
import { findSplitArchive, streamArchive } from '../../postgres/dump/split-archive.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { sandboxedReader } from '../../util/process/sandbox.ts'
import { readSegments } from '../../repository/delta/segments.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { getFormat } from '../../drivers/registry.ts'

const ARGS_BY_FORMAT = { plain: [], schema: ['--schema-only'], data: ['--data-only'] }

/** A script that takes the place of the dump among the downloaded files. */
export interface SqlScript {
  format: SqlFormat
  /** The name of the file, such as `schema.sql`. */
  name: string
  /** The artifacts of the recovery point other than the dump, such as the globals. */
  others: Artifact[]
  /** Yields the script. Throws PROCESS_FAILED if pg_restore fails, and INTEGRITY if the dump is damaged. */
  read(source: ArtifactSource): AsyncGenerator<Buffer>
}

/**
 * Checks that this machine can produce the script. Reads no data. An imported script is its own format `plain`.
 *
 * @throws DOWNLOAD_UNSUPPORTED if the recovery point has no pg_dump archive.
 * @throws VERSION_UNFIT if no pg_restore of the dump's major version or a newer one is installed.
 */
export async function prepareSqlScript(manifest: Manifest, format: SqlFormat): Promise<SqlScript> {
  const { source: name, id, artifacts, versions } = manifest
  const split = findSplitArchive(manifest)
  const { dump = [], others = [] } = Object.groupBy(split?.others ?? artifacts, ({ role }) =>
    role === 'database' || role === 'plain' ? 'dump' : 'others',
  )
  const script = { format, name: `${format}.sql`, others }
  const isScript = dump[0]?.role === 'plain'
  if (getFormat(manifest) !== 'dump' || (isScript && format !== 'plain')) {
    const reason = isScript ? 'it is an imported SQL script, which cannot be split' : 'it is not a PostgreSQL dump'
    throw errors.downloadUnsupported(`Cannot write ${name} ${id} in the format ${format}: ${reason}`, {
      object: id,
      next: 'leave the format out',
    })
  }
  if (isScript) return { ...script, read: (source) => readSegments(source, dump) }

  const program = await realpath(join(await findBinDir({ version: versions['pg_dump'], newer: true }), 'pg_restore'))
  const restore = await sandboxedReader({ program, args: [...ARGS_BY_FORMAT[format], '--file=-'] }, program)
  // pg_restore exits once it has read the entries that it needs. The rest must be read too, because the digest is
  // checked at the end.
  const command = {
    ...restore,
    program: 'sh',
    args: ['-c', '"$@" && cat >/dev/null', 'sh', restore.program, ...restore.args],
  }
  async function* read(source: ArtifactSource): AsyncGenerator<Buffer> {
    // All definitions are in the table of contents.
    const archive = split
      ? streamArchive(format === 'schema' ? { ...split, blocks: [] } : split, source)
      : readSegments(source, dump)
    const stdin = Readable.from(archive, { objectMode: false })
    const chain = startChain([command], { stdin })
    try {
      yield* chain.stdout
    } catch (error) {
      // The chain would report a damaged or missing object as a failure of pg_restore.
      throw stdin.errored instanceof HoldfastError ? stdin.errored : error
    } finally {
      await chain.stop()
    }
  }
  return { ...script, read }
}
