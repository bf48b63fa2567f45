/** Tests that server timeouts do not break a physical backup, and that failures are reported with their real cause. */
import { chmod, readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { postgresBin } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { giveToPostgres } from '../../../src/postgres/instance/isolated-instance.ts'
import {
  createPhysicalSource,
  openPhysicalSource,
  type PhysicalSource,
  quiet,
  STANZA,
  withRestoredInstance,
} from '../../support/physical.ts'

let source: PhysicalSource
let base: Manifest
beforeAll(async () => {
  source = await createPhysicalSource()
  base = { ...(await source.take('errors', 'full')), versions: { postgresql: '15.18' } }
})
afterAll(() => source?.destroy())

const backUp = () => source.take('next', 'incremental')
/** Changes the pgBackRest configuration until the end of the test. */
async function editConfig(edit: (text: string) => string): Promise<void> {
  const original = await readFile(source.configFile, 'utf8')
  await writeFile(source.configFile, edit(original))
  onTestFinished(() => writeFile(source.configFile, original))
}

it('backs up although the role of pgBackRest has short timeouts', async () => {
  await source.cluster.query(`create role hasty superuser login; alter role hasty set idle_session_timeout = 1;
    alter role hasty set statement_timeout = 1; alter role hasty set idle_in_transaction_session_timeout = 1`)
  await editConfig((text) => text.replace('pg1-user=postgres', 'pg1-user=hasty'))
  expect(await source.take('hasty', 'incremental')).toMatchObject({ warnings: [] })
})

it('quotes the server and does not retry if the role of pgBackRest is missing', async () => {
  await editConfig((text) => text.replace('pg1-user=postgres', 'pg1-user=nobody'))
  await expect(backUp()).rejects.toMatchObject({
    message: expect.stringContaining('role "nobody" does not exist'),
    next: expect.stringContaining('pg1-user'),
    retryable: false,
  })
})

it('does not retry if the role of pgBackRest may not start a backup', async () => {
  await source.cluster.query('create role reader login in role pg_read_all_settings')
  await editConfig((text) => text.replace('pg1-user=postgres', 'pg1-user=reader'))
  await expect(backUp()).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining('permission denied for function'),
    retryable: false,
  })
})

it('does not blame the repository for an unreadable file in the data directory', async () => {
  const file = join(source.cluster.dataDir, 'certificate.old')
  await writeFile(file, 'x', { mode: 0 })
  onTestFinished(() => giveToPostgres(file).then(() => chmod(file, 0o600)))
  await expect(backUp()).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    next: expect.stringContaining(file),
    retryable: false,
  })
})

it.skipIf(!lookUpProgram('postgres-17'))(
  'refuses programs of another major version before it downloads anything',
  async () => {
    const binDir = postgresBin(17)
    const driver = openPhysicalSource({ ...source.config, binDir }, source.cluster.connection())
    const dir = source.scratch()
    await expect(driver.restore(quiet(), base, source.artifacts, { dir })).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      message: expect.stringMatching(new RegExp(`PostgreSQL 15.*${binDir}.*PostgreSQL 17`)),
    })
    expect(await readdir(dir).catch(() => [])).not.toContain('data')
  },
)

it('quotes pgBackRest, and does not suggest another target, if a WAL segment cannot be read', async () => {
  const archive = join(source.root, 'repo/archive', STANZA)
  const wal = String(base.artifacts.findLast(({ part }) => part.startsWith('wal/'))?.part.slice('wal/'.length))
  const file = join(
    archive,
    String((await readdir(archive, { recursive: true })).find((path) => path.includes(`${wal}-`))),
  )
  await chmod(file, 0)
  onTestFinished(() => chmod(file, 0o640))
  for (const to of [undefined, { endOfLog: true }])
    await expect(withRestoredInstance(source, base, { to }, async () => {})).rejects.toMatchObject({
      message: expect.stringContaining('Permission denied'),
      next: expect.not.stringContaining('earlier target'),
      retryable: false,
    })
})
