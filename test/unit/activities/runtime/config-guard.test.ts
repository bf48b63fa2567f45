/** Tests which activities a worker with an old configuration refuses. A stub replaces the digests in Temporal. */
import { Context } from '@temporalio/activity'
import { expect, test } from 'vitest'
import { guardActivity } from '../../../../activities/runtime/config-guard.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { type RunContext, splitRunContext } from '../../../../src/contract/run-context.ts'
import { inActivity } from '../../../support/activity.ts'

/** Returns a configuration in which the source, the warm standby and the sites are on machines named after `prefix`. */
function configure(prefix: string, url = 'https://lb/switch') {
  const steps = [
    { type: 'http', name: 'switch', url },
    { type: 'http', name: 'announce', url: 'https://chat/post' },
  ]
  const site = (name: string) => ({ host: name, address: `${prefix}-${name}`, dataDir: '/data' })
  const connection = `host=${prefix}-db dbname=shop`
  const config = parseConfig(
    JSON.stringify({
      repositories: { hot: { type: 'folder', path: '/backups' } },
      encryption: { recipients: ['age1abc'] },
      signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
      servers: { spare: { connection: `host=${prefix}-spare dbname=postgres` } },
      sources: {
        shop: { driver: 'postgres-logical', repository: 'hot', connection, warmStandby: { server: 'spare', steps } },
      },
    }),
    'holdfast.yaml',
  )
  return {
    ...config,
    failoverGroups: { main: { sites: { east: site('east'), west: site('west') }, steps: { after: steps } } },
  }
}

/** Runs the activity `type` behind the guard. The activity returns its input. */
function run(
  type: string,
  input: object,
  worker: { prefix?: string; url?: string; unapplied?: string[] },
  context?: RunContext,
) {
  const services = {
    config: configure(worker.prefix ?? 'new', worker.url),
    listUnappliedParts: async () => worker.unapplied ?? [],
  }
  return inActivity(() => {
    Object.assign(Context.current().info, { activityType: type })
    return guardActivity(services as unknown as Services, { ...context, input }, async (given) => given)
  })
}

const [SHOP, GROUP] = [{ source: 'shop' }, { group: 'main' }]
const REFUSED = { code: 'CONFIG_DIFFERS' }

test.each([
  ['rotateKeys', 'encryption keys', SHOP],
  ['importBackup', 'encryption keys', SHOP],
  ['dumpFromWal', 'encryption keys', SHOP],
  ['exportLostWrites', 'encryption keys', GROUP],
  ['repairScope', 'repositories', { repository: 'hot' }],
  ['replicatePoint', 'repositories', SHOP],
  ['removeIncompleteReplicas', 'repositories', SHOP],
  ['updateWarmStandby', 'warm standby', SHOP],
  ['drillPromotion', 'warm standby', SHOP],
  ['switchWal', 'server', SHOP],
])('refuses %s if the worker differs in the %s', async (type, part, input) => {
  await expect(run(type, input, { unapplied: [part] })).rejects.toMatchObject(REFUSED)
  expect(await run(type, input, {})).toEqual(input)
})

test('takes unmarked backups on a worker that differs only in the warm standby', async () => {
  expect(await run('dump', SHOP, { unapplied: ['warm standby'] })).toEqual(SHOP)
})

test('marks a dump from the WAL if the run accepts a differing worker', async () => {
  const input = await run('dumpFromWal', SHOP, { unapplied: ['server'] }, { acceptsUnappliedConfig: true })
  expect(input).toMatchObject({ unappliedConfig: { parts: ['server'] } })
})

test.each([
  ['rejoinStandby', 'describeGroup', GROUP, GROUP],
  ['catchUpFromArchive', 'planSwitch', GROUP, GROUP],
  ['runPlanStep', 'planSwitch', GROUP, GROUP],
  ['runPlanStep', 'previewPromotion', SHOP, { group: 'shop', isWarmStandby: true }],
  ['cleanUpPromotion', 'previewPromotion', SHOP, SHOP],
  ['stopApplication', 'previewRestore', SHOP, { application: 'web' }],
])('refuses %s on a worker with other servers than %s has seen', async (type, preview, previewed, input) => {
  const { targets } = splitRunContext(await run(preview, previewed, {}))
  await expect(run(type, input, { prefix: 'old' }, { targets })).rejects.toMatchObject(REFUSED)
  expect(await run(type, input, {}, { targets })).toEqual(input)
})

test.each([
  ['describeGroup', GROUP, 'failoverGroups.main.sites.west.address is old-west instead of new-west'],
  ['previewRestore', SHOP, 'sources.shop is another server than when this run inspected it (it differs in the host)'],
])('says what differs from the target of %s', async (preview, input, difference) => {
  const { targets } = splitRunContext(await run(preview, input, {}))
  await expect(run('stopApplication', {}, { prefix: 'old' }, { targets })).rejects.toThrow(difference)
})

test.each([
  ['planSwitch', GROUP, GROUP],
  ['previewPromotion', SHOP, { group: 'shop', isWarmStandby: true }],
])('refuses only the step whose settings differ from those that %s has seen', async (preview, previewed, input) => {
  const { targets } = splitRunContext(await run(preview, previewed, {}))
  const runOnOld = (type: string, name?: string) =>
    run(type, { ...input, name }, { url: 'https://old-lb' }, { targets })
  await expect(runOnOld('runPlanStep', 'switch')).rejects.toMatchObject(REFUSED)
  await runOnOld('runPlanStep', 'announce')
  await runOnOld('promoteReplica')
})
