/** Damages the WAL of an installation of `init --continuous`, and follows its verifications, checks and status. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { loadConfig } from '../../src/config/load.ts'
import { listSourceArchives, getSourceConfig } from '../../src/config/lookup.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import type { SourceOverview } from '../../src/monitoring/status/health.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { listRecipients, openSigner } from '../../src/repository/key-files.ts'
import { locateRepository } from '../../src/repository/stores/registry.ts'
import { fetchWal } from '../../src/repository/wal/fetch.ts'
import { type ArchivedWalFile, listWalFiles } from '../../src/repository/wal/files.ts'
import { parseWalName } from '../../src/repository/wal/layout.ts'
import { findWalDamage } from '../../src/repository/wal/lost-files.ts'
import { listPieceChains } from '../../src/repository/wal/pieces.ts'
import { pushStreamedWal } from '../../src/repository/wal/push.ts'
import { openServices } from '../../workers/services.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'

const WAIT = { timeout: 120_000, interval: 2_000 }
const SEGMENT_BYTES = 1024 * 1024
let site: ContinuousInstallation
let repository: Awaited<ReturnType<typeof openRepository>>
let rows = 0

async function openRepository() {
  const config = await loadConfig(join(site.home, 'holdfast.yaml'))
  const source = getSourceConfig(config, SOURCE)
  const services = openServices(config)
  const archive = {
    archive: listSourceArchives(source)[0] ?? '',
    compressionLevel: 1,
    store: await services.store(source.repository),
    verifier: createVerifier(config.signing.publicKeys),
    signer: await openSigner(config.signing),
    recipients: listRecipients(config.encryption),
    identityFile: config.encryption.identityFile,
  }
  const [root = ''] = Object.values(config.repositories).map((settings) => locateRepository(settings).localPath)
  return { archive, root, catalog: await services.catalog(source.repository) }
}

const sql = (text: string) => site.cluster.query(text, 'orders')
const commitRow = () => sql(`insert into invoices values (${++rows})`).then(site.catchUp)
const listPoints = (): Promise<PointSummary[]> => repository.catalog.listPoints(SOURCE)
const listFiles = async () => (await listWalFiles(repository.archive)).files
const readStatus = () => site.readStatus() as Promise<SourceOverview>
const listReasons = async () => (await readStatus()).reasons.map(({ code }) => code)
const getDataPath = ({ objects }: ArchivedWalFile) => join(repository.root, objects[0] ?? '')

async function flipBit(file: ArchivedWalFile): Promise<void> {
  const path = getDataPath(file)
  const bytes = (await readFile(path)).map((byte, at) => (at === 200 ? byte ^ 1 : byte))
  await rm(path)
  await writeFile(path, bytes)
}

async function switchSegment(): Promise<string> {
  const [row] = await sql('select pg_walfile_name(pg_switch_wal()) as name')
  return String(row?.['name'])
}

/** Returns a piece of the open segment that is neither its first nor its last. */
async function storeMiddlePiece(): Promise<ArchivedWalFile> {
  const listChain = async () => listPieceChains(await listFiles()).at(-1) ?? []
  do await commitRow()
  while ((await listChain()).length < 3)
  return (await listChain()).at(-2) as ArchivedWalFile
}

/** Returns a whole segment that no backup needs, and that the receiver has left behind. */
async function storeWholeSegment(): Promise<ArchivedWalFile> {
  const names = []
  for (let count = 0; count < 3; count++) {
    await sql(`insert into invoices values (${++rows})`)
    names.push(await switchSegment())
  }
  await commitRow()
  const [, middle = ''] = names
  return (await listFiles()).find(({ name }) => name.endsWith(middle)) as ArchivedWalFile
}

beforeAll(async () => {
  site = await openContinuous()
  await site.install()
  repository = await openRepository()
}, 300_000)
afterAll(() => site?.close())

describe('the WAL of init --continuous', { timeout: 300_000 }, () => {
  it('is replayed from the only base backup by verify, and not by the first backup', async () => {
    expect((await listPoints()).map(({ walReplay }) => walReplay)).toEqual([undefined])
    await commitRow()
    expect(await site.cli('verify', SOURCE)).toMatchObject({ code: 0, stdout: expect.stringContaining('was replayed') })
    const [point] = await listPoints()
    expect(point).toMatchObject({ verified: true, walReplay: { ok: true } })
    expect(Date.parse(point?.walReplay?.until ?? '')).toBeGreaterThan(Date.parse(point?.walReplay?.since ?? ''))
  })

  it('is replayed from the previous base backup after each backup', async () => {
    expect(await site.cli('backup', SOURCE)).toMatchObject({ code: 0 })
    const [first, second] = await listPoints()
    expect(second?.walReplay).toMatchObject({ ok: true, since: first?.walReplay?.since })
    expect(second?.walReplay?.until).toBeUndefined()
  })

  it('fails verify at a damaged piece, is stored again, and then passes', async () => {
    const piece = await storeMiddlePiece()
    await flipBit(piece)
    const failed = await site.cli('verify', SOURCE)
    expect(failed).toMatchObject({ code: 7, stderr: expect.stringContaining(parseWalName(piece.name).name) })
    expect(await listReasons()).toContain('walReplayFailed')
    const point = (await listPoints()).at(-1)
    expect(point).toMatchObject({ verified: true, walReplay: { ok: false } })
    expect(point?.walReplay?.damagedAfter).toBeUndefined()

    await expect.poll(() => findWalDamage(repository.archive, piece.name), WAIT).toBeUndefined()
    expect(await site.cli('verify', SOURCE)).toMatchObject({ code: 0, stdout: expect.stringContaining('is unchanged') })
    expect(await listReasons()).toEqual([])
  })

  it('has a window that ends before a piece that a check has found damaged', async () => {
    const piece = await storeMiddlePiece()
    await site.cluster.stop('immediate')
    await flipBit(piece)
    expect(await site.cli('repository', 'check')).toMatchObject({ code: 7 })
    const secondsSinceDamage = (Date.now() - piece.archivedAt.getTime()) / 1000
    const { window, reasons, lossSeconds } = await readStatus()
    expect(lossSeconds).toBeGreaterThan(secondsSinceDamage)
    expect(window?.gaps).toHaveLength(1)
    expect(Date.parse(window?.windows.at(-1)?.to.time ?? '')).toBeLessThan(piece.archivedAt.getTime())
    expect(reasons).toContainEqual(expect.objectContaining({ code: 'walGap', detail: expect.any(String) }))

    await site.cluster.start()
    await expect.poll(readStatus, WAIT).toMatchObject({ window: { gaps: [] } })
  })

  it('reports a segment with a valid signature that cannot be replayed, and keeps the new backup verified', async () => {
    const file = await storeWholeSegment()
    const { name, systemId = '' } = parseWalName(file.name)
    const copy = join(site.tempDir, name)
    await fetchWal(repository.archive, file.name, copy)
    await rm(dirname(getDataPath(file)), { recursive: true })
    const bytes = (await readFile(copy)).fill(0xff, 64, 96)
    const cluster = { systemId, segmentBytes: SEGMENT_BYTES, signal: new AbortController().signal }
    await pushStreamedWal(repository.archive, [{ name, bytes }], cluster)

    const { code, stdout } = await site.cli('backup', SOURCE, '--json')
    expect(JSON.parse(stdout)).toMatchObject({ verification: { ok: true }, warnings: [{ id: 'wal-missing' }] })
    expect(code).toBe(3)
    const point = (await listPoints()).at(-1)
    expect(point).toMatchObject({ verified: true, walReplay: { ok: false } })
    expect(Date.parse(point?.walReplay?.damagedAfter ?? '')).toBeGreaterThan(Date.parse(point?.walReplay?.since ?? ''))
    expect(await readStatus()).toMatchObject({ health: 'failing' })
    expect(await listReasons()).not.toContain('verificationFailed')
  })

  it('gets a new base backup after a check has found an older segment damaged', async () => {
    await flipBit(await storeWholeSegment())
    const { length } = await listPoints()
    await site.cli('repository', 'check')
    await expect.poll(async () => (await listPoints())[length], WAIT).toMatchObject({ walReplay: { ok: true } })
    await expect.poll(listReasons, WAIT).not.toContain('walReplayFailed')
    expect((await readStatus()).window).toMatchObject({ windows: [{}, {}], gaps: [{}] })
  })
})
