/** The layout of docs/patroni.md, with a Patroni cluster, etcd and HAProxy in each region, and its scenarios. */
import { parse, stringify } from 'yaml'
import type { BackupResult } from '../../src/contract/results.ts'
import { ensurePatroni } from '../toolbox/patroni.ts'
import { POSTGRES_MAJOR } from '../toolbox/programs.ts'
import { findMissing, readCommits } from './guarantees.ts'
import { ADDRESSES, type HostName } from './hosts.ts'
import { readJson, readPages } from './operator.ts'
import {
  awaitCommand,
  createShop,
  type Layout,
  queryHost,
  readBlock,
  SITES,
  type SiteName,
  type TestBed,
} from './setup.ts'
import { answerPage, awaitArchiving, awaitCommits, awaitFenceAfterReturn, type Disaster, region } from './steps.ts'

const PAGE = 'patroni.md'
const listNodes = (site: SiteName) => [site, `${site}-2`] as const
const toMemberName = (node: HostName) => node.replace(/^(east|west)$/, '$1-1')
const readGuide = (words: string, language = 'sh') =>
  readBlock(words, language, PAGE).replace(/\b15(?=\/bin)/g, String(POSTGRES_MAJOR))

/** Returns a command that succeeds if the Patroni of a node answers the request with 200. */
const asks = (node: HostName, path: string) =>
  `curl -fsS --max-time 2 -o /dev/null https://${ADDRESSES[node]}:8008${path} 2>/dev/null`

/** Returns the leader of a site, and then its replica. Without a leader, the order is arbitrary. */
async function sortNodes({ hosts }: TestBed, site: SiteName): Promise<[HostName, HostName]> {
  const [first, second] = listNodes(site)
  const isSecond =
    (await hosts[second].shell(`${asks(second, '/leader')} || exit 1`, { accept: [0, 1] })).exitCode === 0
  return isSecond ? [second, first] : [first, second]
}

export const PATRONI_CLUSTERS: Layout = {
  machines: { 'east-1': 'east', 'east-2': 'east-2', 'west-1': 'west', 'west-2': 'west-2' },
  page: PAGE,
  getEntry: (site) => `${site}-s3`,
  findServer: async (bed, site) => bed.hosts[(await sortNodes(bed, site))[0]],

  async startSites(bed, { certFile, keyFile }) {
    const { east, west } = bed.hosts
    const python = await ensurePatroni()
    for (const site of SITES) {
      await startEtcdAndHaproxy(bed, site)
      for (const node of listNodes(site)) {
        const variables = `own=${site} other=${site === 'east' ? 'west' : 'east'} name=${toMemberName(node)} address=${ADDRESSES[node]} etcd=${ADDRESSES[`${site}-s3`]}`
        await bed.hosts[node].shell(`install -o postgres -m 600 ${certFile} ${keyFile} /etc/patroni
          printf '#!/bin/sh\\nPYTHONPATH=${python} exec /usr/bin/python3 -S %s "$@"\\n' '-m patroni' >/usr/local/bin/patroni
          printf '#!/bin/sh\\nPYTHONPATH=${python} exec /usr/bin/python3 -S %s "$@"\\n' ${python}/bin/patronictl >/usr/local/bin/patronictl
          chmod +x /usr/local/bin/patroni*
          ${readGuide('/etc/patroni/config.yml <<END')
            .replace(/^own=.*/, variables)
            .replace('  pg_hba:\n', '$&    - host shop postgres all trust\n')}`)
      }
    }

    await east.shell('systemctl start patroni')
    await awaitCommand(east, asks('east', '/primary'))
    // Patroni has created the replication role and the slot.
    await createShop(
      east,
      readBlock('create role repl', 'sql', 'failover.md').replace(
        /^(create role repl|select pg_create_physical).*/gm,
        '',
      ),
    )
    await east.shell(readGuide('stanza-create'))
    await west.shell(readGuide('standby_cluster:'))
    await awaitCommand(west, asks('west', '/standby-leader'))
    for (const site of SITES) await bed.hosts[`${site}-2`].shell('systemctl start patroni')
    await awaitCommand(east, `${asks('east-2', '/synchronous')} && ${asks('west-2', '/replica')}`)
  },

  readConfig() {
    const config = parse(readBlock('failoverGroups', 'yaml'))
    config.failoverGroups.shop.sites = parse(readGuide('supervisor', 'yaml')).sites
    config.sources.shop.host = 'east-1'
    return stringify({ ...config, drills: undefined })
  },
}

async function startEtcdAndHaproxy({ hosts }: TestBed, site: SiteName): Promise<void> {
  const host = hosts[`${site}-s3`]
  const url = `http://${ADDRESSES[`${site}-s3`]}:2379`
  await host.startService(
    'etcd',
    `etcd --data-dir /root/etcd --listen-client-urls ${url} --advertise-client-urls ${url}`,
  )
  const config = readGuide('httpchk', 'text').replaceAll('10.0.1.', site === 'east' ? '10.0.1.' : '10.0.2.')
  await host.shell(`cat >/root/haproxy.cfg <<'END'\n${config}\nEND`)
  await host.startService('haproxy', 'haproxy -db -f /root/haproxy.cfg')
}

/** Throws if an incident was opened since the time `since`. */
async function requireNoAlarm({ bed }: Disaster, since: number): Promise<void> {
  const alarm = (await readPages(bed)).find(
    ({ receivedAt, event, severity }) => receivedAt >= since && event === 'opened' && severity === 'P1',
  )
  if (alarm) throw new Error(`Patroni had the situation in hand, but a P1 message says: ${alarm.summary}`)
}

/**
 * The leader's host loses power. The guarantees then require that no commit is lost, because no switch admits a loss.
 */
export async function killLeader(disaster: Disaster): Promise<void> {
  const { bed, measure } = disaster
  const [leader] = await sortNodes(bed, 'east')
  const failedAt = Date.now()
  await bed.hosts[leader].powerOff()
  measure('leaderRecovery', (await awaitCommits(disaster, 'client', failedAt + 2_000)).at - failedAt)
  for (const kind of ['incremental', 'differential', 'full']) {
    const { verification, warnings } = await readJson<BackupResult>(
      bed,
      `holdfast backup shop --kind ${kind} --verify full`,
    )
    if (!verification?.ok || warnings.length > 0)
      throw new Error(`The ${kind} backup on the new leader: ${JSON.stringify(warnings)}`)
    bed.say(`  the ${kind} backup on the new leader is verified`)
  }
  await requireNoAlarm(disaster, failedAt)

  await bed.hosts[leader].powerOn()
  await bed.hosts[leader].shell('systemctl start patroni')
  await awaitCommand(bed.hosts[leader], asks(leader, '/synchronous'))
}

/** Restores a recent moment in place while the writers keep writing, and then moves the leader. */
export async function restoreCluster(disaster: Disaster): Promise<void> {
  const { bed, record } = disaster
  const target = Date.now()
  await awaitCommits(disaster, 'client', target + 1_000, 20)
  await awaitArchiving(disaster, 'east')
  const restore = `holdfast restore shop --in-place --time ${new Date(target).toISOString()}`
  const [leader, replica] = await sortNodes(bed, 'east')
  const system = await queryHost(
    bed.hosts[leader],
    "select current_setting('data_directory') || ':' || system_identifier from pg_control_system()",
  )
  const fingerprint = `${toMemberName(leader)}:${system}`
  const startedAt = Date.now()
  const { warnings } = await readJson<Partial<BackupResult>>(bed, `${restore} --confirm ${fingerprint}`)
  if (warnings) throw new Error(`The restore is degraded: ${JSON.stringify(warnings)}`)
  const restoredAt = Date.now()

  // The safety backup precedes the swap, so the commits between the target and the start of the run must be gone.
  const commits = (await readCommits(bed, record.startedAt)).filter(({ at }) => at < startedAt)
  const requireExactCommits = async (node: HostName) => {
    const missing = findMissing(commits, await queryHost(bed.hosts[node], 'select id from writes'))
    // A writer logs a commit shortly after it happened.
    const isWrong = commits.some((commit) => (missing.includes(commit) ? commit.at < target : commit.at > target + 500))
    if (isWrong) throw new Error(`${node} does not have exactly the commits up to the target`)
  }
  for (const node of SITES.flatMap(listNodes)) await requireExactCommits(node)
  bed.say('  all four nodes have exactly the commits up to the target')

  const switchedAt = Date.now()
  await bed.hosts[leader].shell(
    `patronictl -c /etc/patroni/config.yml switchover --force --candidate ${toMemberName(replica)}`,
  )
  await awaitCommand(bed.hosts[leader], `${asks(replica, '/primary')} && ${asks(leader, '/synchronous')}`)
  await requireExactCommits(replica)
  await requireNoAlarm(disaster, switchedAt)
  bed.say('  so has the leader after a switchover')
  record.startedAt = restoredAt
}

/** East keeps serving its own writer under its own Patroni, while the operators attest its fence. */
export async function silenceCluster(disaster: Disaster): Promise<void> {
  const failedAt = Date.now()
  await disaster.bed.cut(region('east'))
  await answerPage(disaster, failedAt, 'region')
  await awaitFenceAfterReturn(disaster)
}
