/**
 * Takes recovery points that hold an SQL script, like an imported one, but with the statistics that let a test compare
 * every row.
 */
import { Readable } from 'node:stream'
import { POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import { findSplitArchive, streamArchive } from '../../src/postgres/dump/split-archive.ts'
import type { Source } from '../../src/drivers/source.ts'
import { startChain } from '../../src/util/process/pipeline.ts'
import { readSegments } from '../../src/repository/delta/segments.ts'
import { source } from './logical-cases.ts'

/** Returns a driver whose backups replace the archive with its script. `binDir` has the pg_restore that converts it. */
export const storingScripts = (driver: Source, binDir = POSTGRES_BIN): Source => ({
  ...driver,
  async backup(context, request, sink) {
    const output = await driver.backup(context, request, sink)
    const split = findSplitArchive(output)
    const { dump = [], others = [] } = Object.groupBy(split?.others ?? output.artifacts, ({ role }) =>
      role === 'database' ? 'dump' : 'others',
    )
    const stdin = Readable.from(split ? streamArchive(split, source()) : readSegments(source(), dump), {
      objectMode: false,
    })
    const convert = { program: 'sh', args: ['-c', '"$0" --file=- && cat >/dev/null', `${binDir}/pg_restore`] }
    const script = await sink.storeStream({
      part: 'plain',
      role: 'plain',
      required: true,
      stream: startChain([convert], { stdin }).stdout,
    })
    return { ...output, artifacts: [...others, script] }
  },
})
