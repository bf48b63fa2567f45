/**
 * Tests that a worker acts only on the site that its machine really has, if both sites have the same paths, port and
 * system identifier.
 */
import { rm, writeFile } from 'node:fs/promises'
import { BlockList } from 'node:net'
import { join } from 'node:path'
import { asyncLocalStorage } from '@temporalio/activity'
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { createHostActivities } from '../../activities/failover/host-steps.ts'
import { createRestoreActivities } from '../../activities/restore/restore.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import type { Config, SiteConfig } from '../../src/config/schema.ts'
import { hostQueue } from '../../src/contract/queues-and-roles.ts'
import { epochFolder, writeEpochFolderFile } from '../../src/failover/epoch.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { resolvesToThisMachine } from '../../src/util/network/local-address.ts'
import { temporalUnreachableError } from '../../src/util/network/temporal-connection.ts'
import { listLocalRoles } from '../../workers/local-roles.ts'
import { inActivity } from '../support/activity.ts'
import { QUIET } from '../support/sites.ts'

let pair: Pair

/** Stands in for NAT: the IPv4-mapped form reaches the server on loopback, but no network interface has it. */
const behindNat = (address: string) => `::ffff:${address}`
const LOST = { east: behindNat('127.0.0.9'), west: behindNat('127.0.0.10') }
const NAT = { east: behindNat('127.0.0.2'), west: behindNat('127.0.0.3') }
const WRONG_HOST = { code: 'WRONG_HOST', retryable: false }

/** Returns the configuration as west's machine sees it: the paths and commands of both sites lead to west's server. */
function configureOnWest(addresses: { east: string; west: string }, east: Partial<SiteConfig> = {}): Config {
  const west = { ...pair.standby.config, address: addresses.west }
  const sites = { east: { ...west, host: 'east', address: addresses.east, ...east }, west }
  const group = {
    primary: 'east',
    source: 'shop',
    sites,
    database: pair.database,
    fence: [{ type: 'stop-instance', timeout: '20s' }],
  }
  const sources = {
    shop: { driver: 'postgres-physical', host: 'east' },
    files: { driver: 'files', host: 'app' },
    notes: { driver: 'files', host: 'nas' },
  }
  return { failoverGroups: { shop: group }, sources, hosts: { app: { site: 'east' } } } as unknown as Config
}

function runStep(config: Config, step: string, site: string) {
  const activities = createHostActivities({ config } as Services) as unknown as Record<
    string,
    (input: object) => Promise<unknown>
  >
  const other = site === 'east' ? 'west' : 'east'
  const sites = step === 'awaitStreaming' ? { site: other, primary: site } : { site, primary: other }
  return inActivity(async () => activities[step]?.({ group: 'shop', ...sites, epoch: 1, mode: 'unplanned' }))
}
const listHosts = async (config: Config) => (await listLocalRoles(config, () => {})).hosts.sort()

beforeAll(async () => {
  // Node counts an IPv4-mapped address as part of the loopback range, which would defeat the stand-in for NAT.
  const { check } = BlockList.prototype
  vi.spyOn(BlockList.prototype, 'check').mockImplementation(function (this: BlockList, address, family) {
    return !address.startsWith(behindNat('')) && check.call(this, address, family)
  })
  expect(await resolvesToThisMachine(NAT.west)).toBe(false)

  pair = await createPair({ restartSeconds: 3600, settings: QUIET })
})
afterEach(() => rm(join(epochFolder(pair.standby.config), 'site'), { force: true }))
afterAll(() => pair?.destroy())

describe("a worker for east on west's machine, while west runs", () => {
  it.each([
    ['east is lost', { east: LOST.east, west: '127.0.0.3' }],
    ['east is lost, and both addresses are on this machine', { east: '127.0.0.9', west: '127.0.0.3' }],
    ['east is lost, behind NAT', { east: LOST.east, west: NAT.west }],
    ['east runs, behind NAT', NAT],
  ])('refuses every step if %s', async (_, addresses) => {
    const config = configureOnWest(addresses)
    // The probes work over the network, and so may run on any host.
    const steps = Object.keys(createHostActivities({ config } as Services)).filter(
      (name) => !/signsOfLife|isAcceptingWrites|PlanStep/.test(name),
    )
    for (const step of ['fenceStandby', ...steps])
      await expect(runStep(config, step, 'east'), step).rejects.toMatchObject(WRONG_HOST)
    expect(await pair.standby.query('select pg_is_in_recovery() as standby')).toEqual([{ standby: true }])
    expect(await runStep(config, 'inspect', 'west')).toMatchObject({ role: 'standby' })
    expect(await listHosts(config)).toEqual(['nas', 'west'])
  })

  it('refuses a restore in place', async () => {
    const { previewRestore } = createRestoreActivities({ config: configureOnWest(NAT) } as Services)
    const onEast = () => {
      Object.assign(asyncLocalStorage.getStore()?.info ?? {}, { taskQueue: hostQueue('east') })
      return previewRestore({
        source: 'shop',
        id: 'any',
        destination: { kind: 'in-place' },
        safetyBackup: false,
        isRefresh: false,
      })
    }
    await expect(inActivity(onEast)).rejects.toMatchObject(WRONG_HOST)
  })

  it('does not trust a record that was copied from the other site', async () => {
    await writeEpochFolderFile({ ...pair.standby.config, name: 'west' }, 'site', 'east\n')
    const config = configureOnWest({ east: LOST.east, west: NAT.west })
    await expect(runStep(config, 'fenceStandby', 'east')).rejects.toMatchObject(WRONG_HOST)
    expect(await runStep(config, 'inspect', 'west')).toMatchObject({ role: 'standby' })
  })

  it('refuses a site with another path, which this machine lacks', async () => {
    const dataDir = join(pair.dir, 'missing')
    const config = configureOnWest({ east: LOST.east, west: NAT.west }, { dataDir })
    await expect(runStep(config, 'fenceStandby', 'east')).rejects.toMatchObject(WRONG_HOST)
    expect(await pathExists(dataDir)).toBe(false)
  })
})

describe('holdfast up', () => {
  it('serves both sites if both are on loopback', async () => {
    const config = configureOnWest({ east: '127.0.0.2', west: '127.0.0.3' }, pair.primary.config)
    expect(await listHosts(config)).toEqual(['app', 'east', 'nas', 'west'])
  })

  it('is suggested only for a Temporal address on this machine', () => {
    expect(temporalUnreachableError('127.0.0.1:1', 'refused').next).toContain('holdfast up')
    expect(temporalUnreachableError('temporal.example.com:7233', 'refused').next).not.toContain('holdfast up')
    expect(temporalUnreachableError('127.0.0.1:1', 'refused', { address: '127.0.0.1:2' }).next).toContain(
      'holdfast take-over, with --back',
    )
  })
})

describe("on west's machine, with west stopped", () => {
  it('remembers a site behind NAT from the time when its server ran', async () => {
    const config = configureOnWest({ east: LOST.east, west: NAT.west })
    await runStep(config, 'inspect', 'west')
    await pair.standby.supervise('stop')
    await expect(runStep(config, 'fenceStandby', 'east')).rejects.toMatchObject(WRONG_HOST)
    expect(await runStep(config, 'inspect', 'west')).toMatchObject({ role: 'down' })
  })

  it("refuses east if the machine has west's address", async () => {
    await expect(
      runStep(configureOnWest({ east: LOST.east, west: '127.0.0.3' }), 'fenceStandby', 'east'),
    ).rejects.toMatchObject(WRONG_HOST)
  })

  it('asks for a declaration if nothing shows which site the machine is', async () => {
    const config = configureOnWest(LOST)
    const file = join(epochFolder(pair.standby.config), 'site')
    await expect(runStep(config, 'fenceStandby', 'west')).rejects.toMatchObject({
      next: expect.stringContaining(`echo west >${file}`),
    })
    expect(await listHosts(config)).toEqual(['nas'])
    await writeFile(file, 'west\n')
    expect(await listHosts(config)).toEqual(['nas', 'west'])
  })

  it('refuses an unrelated cluster on a third machine', async () => {
    const unrelated = await createCluster()
    onTestFinished(() => unrelated.destroy())
    const config = configureOnWest({ east: LOST.east, west: NAT.west }, { dataDir: unrelated.dataDir })
    // West answers from another directory than the one that its site has on this machine.
    Object.assign(config.failoverGroups['shop']?.sites['west'] ?? {}, { address: NAT.east })
    await expect(runStep(config, 'fenceOldPrimary', 'east')).rejects.toMatchObject({
      ...WRONG_HOST,
      message: expect.stringContaining('not a copy'),
    })
    await unrelated.query('select 1')
  })

  it('fences west behind NAT without a record, because east answers from another machine', async () => {
    const config = configureOnWest(NAT)
    await expect(runStep(config, 'fenceStandby', 'east')).rejects.toMatchObject(WRONG_HOST)
    await runStep(config, 'fenceStandby', 'west')
    expect(await runStep(config, 'inspect', 'west')).toMatchObject({ isFenced: true })
  })
})
