/** Tests the SQL scripts that a download derives from the stored archive, by loading them with the printed commands. */
import { mkdir, mkdtemp, readFile, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { SqlFormat } from '../../../src/core/points/sql-formats.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import { prepareSqlScript } from '../../../src/restore/download/sql-script.ts'
import { streamPointAsZip } from '../../../src/restore/download/zip.ts'
import { pgEnvironment } from '../../../src/postgres/connection/conninfo.ts'
import { run } from '../../../src/util/process/run.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  repository,
  root,
  source,
} from '../../support/logical-cases.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

/** The table `child` is dumped before the table that it refers to. */
const SCHEMA = `create table parent (id serial primary key, note text); create table child (id int references parent, note text);
  insert into parent (note) select md5(n::text) from generate_series(1, 20000) n; insert into child table parent;
  select lo_from_bytea(4711, 'large')`
const CONTENTS = `select (select count(*)::int from parent) as parents, (select count(*)::int from child) as children,
  (select last_value::int from parent_id_seq) as last, (select count(*)::int from pg_largeobject) as pages`
const ALL = [{ parents: 20000, children: 20000, last: 20000, pages: 1 }]

async function download(manifest: Manifest, format: SqlFormat) {
  return restoreFiles(manifest, source(), { into: await mkdtemp(join(root, 'offline-')), format, onProgress() {} })
}

/** Runs the printed commands, and returns the names of the files and the errors of psql. */
async function load(manifest: Manifest, format: SqlFormat) {
  const { files, next } = await download(manifest, format)
  const env = { ...pgEnvironment(cluster.connection()), PATH: `${POSTGRES_BIN}:${process.env['PATH']}` }
  const { stderr } = await run({ program: 'sh', args: ['-ec', next.join('\n')], env })
  return [files.map((file) => basename(file)), stderr]
}

describe.each([
  ['whole', {}, 0],
  ['parallel', { minParallelBytes: 100_000, splitSizes: { own: 50_000, object: 500_000 } }, 3],
])('the download of a %s dump', (name, tuning, streams) => {
  let manifest: Manifest
  beforeAll(async () => {
    await createDatabase(name, SCHEMA)
    manifest = await takePoint(
      driverOf({ parts: ['database'] }, cluster.connection(name), tuning),
      repository,
      nextRequest(),
    )
    expect(manifest.artifacts.filter(({ blocks }) => blocks)).toHaveLength(streams)
  })

  it('has everything in the format plain', async () => {
    await cluster.query(`drop database ${name} with (force)`)
    expect(await load(manifest, 'plain')).toEqual([['plain.sql', 'settings'], ''])
    expect(await cluster.query(CONTENTS, name)).toEqual(ALL)
  })

  it('has empty tables in the format schema, which the format data fills', async () => {
    await cluster.query(`drop database ${name} with (force)`)
    expect(await load(manifest, 'schema')).toEqual([['schema.sql', 'settings'], ''])
    expect(await cluster.query(CONTENTS, name)).toEqual([{ parents: 0, children: 0, last: 1, pages: 0 }])
    expect(await load(manifest, 'data')).toEqual([['data.sql', 'settings'], ''])
    expect(await cluster.query(CONTENTS, name)).toEqual(ALL)
  })

  it('has the script instead of the archive in the ZIP file', async () => {
    const dir = join(root, name)
    await mkdir(dir)
    await writeFile(
      join(dir, 'point.zip'),
      streamPointAsZip(manifest, source(), 'point', await prepareSqlScript(manifest, 'schema')),
    )
    await run({ program: 'python3', args: ['-m', 'zipfile', '-e', 'point.zip', '.'], cwd: dir })
    expect(await readFile(join(dir, 'point/data/schema.sql'), 'utf8')).toContain('CREATE TABLE public.parent')
    expect(await readFile(join(dir, 'point/RESTORE.txt'), 'utf8')).toContain('-f data/schema.sql')
    await expect(readFile(join(dir, 'point/data/database'))).rejects.toMatchObject({ code: 'ENOENT' })
  })

  it('fails with INTEGRITY if the stored rows differ from the manifest', async () => {
    const wrong = '0'.repeat(64)
    const last = manifest.artifacts.length - 1
    const artifacts = manifest.artifacts.map((artifact, at) =>
      at === last ? { ...artifact, blake3: wrong, contentBlake3: wrong } : artifact,
    )
    await expect(download({ ...manifest, artifacts }, 'plain')).rejects.toMatchObject({ code: 'INTEGRITY' })
  })
})
