/** The database that PostgreSQL's regression tests leave behind. It has nearly every kind of object. */
import assert from 'node:assert/strict'
import { cp, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../../src/util/process/run.ts'
import { findDebianMirror } from '../../toolbox/debian-release.ts'
import { createPostgresDir } from '../../toolbox/postgres.ts'
import { type Application, buildCommand, DATABASE } from '../application.ts'
import { installOnce } from '../install.ts'

/**
 * Newer versions of psql skip the lines after a failed `COPY FROM STDIN`, so they would run only a part of the tests of
 * 15.18 and earlier.
 */
const VERSION = '15.20'
const SHA256 = '30e65cbbb771a39b553ed2df7e65622e65647aed55dbc19bd0fe853ff0a08442'
const ARCHIVE = `postgresql-15_${VERSION}.orig.tar.bz2`

/** Unpacks the regression tests of Debian's source package into `folder`. */
async function download(folder: string, signal: AbortSignal): Promise<void> {
  const url = `${await findDebianMirror(signal, 'debian-security')}/pool/updates/main/p/postgresql-15/${ARCHIVE}`
  const file = join(folder, ARCHIVE)
  // apt's own downloader uses the proxy settings of apt, and compares the checksum.
  await run(
    { program: '/usr/lib/apt/apt-helper', args: ['download-file', url, file, `SHA256:${SHA256}`] },
    { signal },
  ).catch((cause) => {
    throw new Error(`Cannot download ${ARCHIVE}. If Debian has replaced it, update the version and the checksum`, {
      cause,
    })
  })
  await run(
    { program: 'tar', args: ['-xf', file, '-C', folder, '--strip-components=4', '--wildcards', '*/src/test/regress'] },
    { signal },
  )
  await rm(file)
}

export const regression: Application = {
  name: 'regression',
  title: `PostgreSQL ${VERSION} regression database`,
  skipUnrestorable: true,
  install: (signal) => installOnce([ARCHIVE], (folder) => download(folder, signal)),
  async create(deployment) {
    const { packageDir, dir, cluster, signal } = deployment
    // The server itself reads the data files and writes the results.
    await cp(packageDir, dir, { recursive: true })
    await createPostgresDir(join(dir, 'results'), 0o755)
    const env = {
      PG_ABS_SRCDIR: dir,
      PG_ABS_BUILDDIR: dir,
      PG_LIBDIR: dir,
      PG_DLSUFFIX: '.so',
      PGTZ: 'PST8PDT',
      PGDATESTYLE: 'Postgres, MDY',
    }
    const schedule = await readFile(join(dir, 'parallel_schedule'), 'utf8')
    // psql continues after errors. Many are intended, and the others are statements that need regress.so, which is not
    // built.
    for (const test of [...schedule.matchAll(/^test: (.*)/gm)].flatMap(([, tests = '']) => tests.split(' '))) {
      const command = buildCommand(
        { ...deployment, role: cluster.user },
        ['psql', '-X', '-q', '-o', '/dev/null', '-f', `sql/${test}.sql`],
        env,
      )
      await run(command, { signal, timeoutMs: 900_000 })
    }
    // Since version 16, PostgreSQL rejects a generated column in a child table if the parent's column is not generated.
    await cluster.query('drop table gtest_normal_child, gtest_normal_child2', DATABASE)
    // PostgreSQL 18.6 cannot build this index, because it lacks the fix of bug #19597.
    await cluster.query('drop index spgist_quad_fp_idx', DATABASE)
    const [row] = await cluster.query('select count(*)::int as rows from tenk1', DATABASE)
    assert.equal(row?.['rows'], 10_000, 'the regression tests have not loaded their data')
  },
  change: ({ cluster }) => cluster.query('update tenk1 set odd = odd + 1 where unique1 < 100', DATABASE),
}
