/**
 * Runs activities on the scratch group of a rehearsal: the real failover's activities, and others that crash, load and
 * inspect the group.
 *
 * Each activity gets services that know only the scratch group and a folder next to it. Production sites, records and
 * repositories are therefore out of its reach. The definition is read from the instance's record on every call, so a
 * worker keeps no state.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { configSchema, type Rfc2136Config, type SourceConfig } from '../../src/config/schema.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import {
  findMissingWrites,
  insertRow,
  readAcknowledgedWrites,
  resolveRecord,
  writeContinuously,
} from '../../src/failover/rehearsal/writer.ts'
import { measureLag } from '../../src/failover/lag-and-slots.ts'
import { listSitePids, type Site, toSiteCommand, withSite } from '../../src/failover/site.ts'
import { processesIn, signalAll } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { createFailoverActivities } from '../failover/dns-and-probes.ts'
import { createHostActivities } from '../failover/host-steps.ts'
import { createSiteActivities, getOtherSiteName, type SiteJob } from '../failover/resolve-site.ts'
import { instanceDir } from '../restore/instance-dirs.ts'
import { readInstanceRecord } from '../restore/instance-records.ts'
import { createLockActivities } from '../runtime/lock-client.ts'
import type { Services } from '../runtime/services.ts'

/** Identifies a scratch group. `instance` is the name of both its directory and the group. */
export interface ScratchGroupRef {
  host: string
  source: string
  instance: string
}

/** The number of writes that a site must acknowledge before the rehearsal continues. */
const WRITES_PER_PHASE = 50
const WRITES_TIMEOUT_MS = 60_000

const getTraffic = ({ group }: SiteJob) => group.traffic[0] as Rfc2136Config
const getOtherSite = ({ group, site, getSite }: SiteJob) => getSite(getOtherSiteName(group, site.name))

const REHEARSAL_STEPS = {
  /** Writes until the activity is cancelled. */
  write: async (job: SiteJob): Promise<void> =>
    writeContinuously([job.site, await getOtherSite(job)], getTraffic(job), job.signal),

  /**
   * Kills all processes of the primary while the writer uses it. Returns the time of its last write, in epoch
   * milliseconds.
   */
  async crash(job: SiteJob): Promise<{ at: number }> {
    const { site, signal } = job
    const hasEnded = async () => {
      const processes = await processesIn(site.dataDir)
      signalAll(processes, 'SIGKILL')
      return processes.length === 0
    }
    await awaitWrites(job, 0)
    await until(hasEnded, { timeoutMs: 30_000, label: `the scratch site ${site.name} to end`, signal })
    return { at: (await readAcknowledgedWrites(site)).at(-1)?.at ?? Date.now() }
  },

  /**
   * Observes the result of a switch to the site from a client's point of view. The outage lasts from the last write on
   * the other site to the first write on this site. Only the writes since the previous switch, at `since` (epoch
   * milliseconds), are compared.
   */
  async observeSwitch(job: SiteJob, { since }: { since: number }) {
    const { site } = job
    const old = await getOtherSite(job)
    const writes = await awaitWrites(job, since)
    const resumedAt = writes.find((write) => write.site === site.name)?.at ?? Date.now()
    const stoppedAt = writes.findLast(({ at }) => at < resumedAt)?.at ?? since
    const lost = await findMissingWrites(site, writes)
    const address = await resolveRecord(getTraffic(job))
    return {
      resumedAt,
      outageSeconds: (resumedAt - stoppedAt) / 1000,
      acknowledged: writes.length,
      lostRows: lost.length,
      lostSeconds: lost[0] ? (stoppedAt - lost[0].at) / 1000 : 0,
      recordTarget: [site, old].find((candidate) => candidate.address === address)?.name ?? String(address),
      oldPrimaryRefusal: await findWriteRefusal(old),
      isStreaming: (await measureLag(site, old)).streaming,
    }
  },
}

/** Waits until the site has acknowledged enough writes after `since`. Returns the writes of both sites since then. */
function awaitWrites(job: SiteJob, since: number) {
  const { site, signal } = job
  const readIfEnough = async () => {
    const writes = (await readAcknowledgedWrites(site)).filter(({ at }) => at >= since)
    return writes.filter((write) => write.site === site.name).length >= WRITES_PER_PHASE && writes
  }
  const timeoutMs = getTraffic(job).ttl * 1000 + WRITES_TIMEOUT_MS
  return until(readIfEnough, { timeoutMs, everyMs: 200, label: `the client to write on ${site.name}`, signal })
}

/**
 * Attempts a write on the site, and returns the reason if it is refused. First attempts to start a stopped server, as a
 * person might.
 */
async function findWriteRefusal(site: Site): Promise<string | undefined> {
  const isStopped = (await listSitePids(site)).length === 0
  if (isStopped) {
    const pgCtl = { program: join(site.binDir, 'pg_ctl'), args: ['start', '-D', site.dataDir, '-l', '/dev/null', '-w'] }
    const { exitCode } = await run(await toSiteCommand(site, pgCtl), { accept: [0, 1], signal: site.signal })
    return exitCode === 0 ? undefined : 'its server is stopped, and pg_ctl cannot start it'
  }
  return withSite(site, insertRow).then(() => undefined, messageOf)
}

/** The activities that crash, load and inspect a scratch group. No worker offers them for a production group. */
export type ScratchSteps = ReturnType<typeof createSiteActivities<typeof REHEARSAL_STEPS>>

/** The outage, the loss and the state of both sites after a switch. */
export type SwitchObservation = Awaited<ReturnType<ScratchSteps['observeSwitch']>>

/** Creates the activity through which a host runs all activities of its scratch groups. */
export function createScratchGroupActivities(services: Services) {
  return {
    /**
     * Runs the activity `name` on a scratch group.
     *
     * @throws NOT_FOUND if the group was removed, or a rehearsal may not run this activity.
     */
    async runOnScratchGroup({
      scratch,
      name,
      input,
    }: {
      scratch: ScratchGroupRef
      name: string
      input: never
    }): Promise<unknown> {
      const scratchServices = await openScratchServices(services, scratch)
      const activities: Record<string, (input: never) => Promise<unknown>> = {
        ...createFailoverActivities(scratchServices),
        ...createHostActivities(scratchServices),
        ...createLockActivities(scratchServices),
        ...createSiteActivities(scratchServices, REHEARSAL_STEPS),
        // The drill's own record reports the switches.
        writeAuditRecord: async () => {},
      }
      const activity = activities[name]
      if (!activity) throw errors.notFound(`A rehearsal cannot run the activity ${name}`, { object: name })
      return activity(input)
    },
  }
}

async function openScratchServices(services: Services, { source, instance }: ScratchGroupRef): Promise<Services> {
  const dir = instanceDir(services, source, instance)
  const group = (await readInstanceRecord(dir))?.scratchGroup
  if (!group)
    throw errors.notFound(`The scratch group in ${dir} was removed`, {
      object: instance,
      next: 'start the drill again',
    })
  const { temporal, encryption, signing } = services.config
  const config = configSchema.parse({ temporal, encryption, signing, repositories: {}, sources: {} })
  const refuse = (): never => {
    throw errors.notFound('A rehearsal has no access to sources and repositories', { object: instance })
  }
  return {
    // A failback stores the lost writes in the repository of the first source.
    config: {
      ...config,
      failoverGroups: { [instance]: group },
      sources: { scratch: { driver: 'command', repository: 'scratch' } as SourceConfig },
    },
    client: services.client,
    async store() {
      await mkdir(join(dir, 'repository'), { recursive: true })
      return createFolderStore(join(dir, 'repository'))
    },
    catalog: refuse,
    driver: refuse,
    repositoryDriver: refuse,
    liveConnection: refuse,
    limits: () => ({}),
    scratchRoot: () => dir,
  }
}
