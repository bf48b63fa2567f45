/** Generates the quickstart's holdfast.yaml, a typical configuration for a database on two sites. */
import { join } from 'node:path'
import { stringify } from 'yaml'
import type { SampleSource } from '../sources/sample.ts'
import type { DnsServer } from '../toolbox/dns.ts'
import type { Pair, PairSite } from '../toolbox/pair.ts'
import type { S3Server } from '../toolbox/s3.ts'
import type { TemporalServer } from '../toolbox/temporal.ts'
import { FAILOVER_USER, RECORD, STANZA, TTL_SECONDS, ZONE } from './names.ts'
import type { KeySections } from '../installation.ts'

export interface AdjustableConfig {
  repositories: Record<string, object>
  sources: Record<string, object>
  failoverGroups: Record<string, object>
}

export interface QuickstartConfigInputs {
  dir: string
  s3: S3Server
  dns: DnsServer
  pair: Pair
  temporal: TemporalServer
  samples: Record<string, SampleSource>
  keys: KeySections
  accessKeyFile: string
  secretKeyFile: string
  tsigFile: string
  connectionFile: string
}

/** Returns the configuration as YAML. `adjust` may modify it before it is serialized. */
export function renderQuickstartConfig(
  parts: QuickstartConfigInputs,
  adjust: (config: AdjustableConfig) => void = () => {},
): string {
  const { dir, s3, dns, pair, temporal } = parts
  const file = (path: string) => `\${file:${path}}`
  const common = {
    connection: file(parts.connectionFile),
    group: 'shop',
    repository: 'hot',
    osUser: pair.primary.config.osUser,
    scratchDir: join(dir, 'scratch'),
    verify: { checks: [{ name: 'the writes table has rows', sql: 'select count(*) > 0 from writes' }] },
  }
  const site = ({ config, dir: siteDir }: PairSite) => ({
    ...config,
    pgbackrestConfig: join(siteDir, 'backrest', 'pgbackrest.conf'),
  })
  const config = {
    temporal: { address: temporal.address, ui: temporal.uiUrl },
    repositories: {
      hot: {
        type: 's3',
        bucket: 'backups',
        endpoint: s3.endpoint,
        caFile: s3.caFile,
        accessKeyId: file(parts.accessKeyFile),
        secretAccessKey: file(parts.secretKeyFile),
      },
    },
    ...parts.keys,
    sources: {
      shop: {
        driver: 'postgres-physical',
        ...common,
        host: 'east',
        stanza: STANZA,
        pgbackrestConfig: join(pair.primary.dir, 'backrest', 'pgbackrest.conf'),
        barrier: true,
        objectives: { rpo: '15m', rto: '1h' },
        schedules: {
          full: { calendar: 'Sun 02:00' },
          incremental: { calendar: 'Mon-Sat 02:00' },
          walSwitch: { calendar: 'every 10m' },
          retention: { calendar: 'daily 05:00' },
          verify: { calendar: 'daily 04:00' },
        },
      },
      'shop-logical': { driver: 'postgres-logical', ...common, schedules: { logical: { calendar: 'daily 03:30' } } },
      ...Object.fromEntries(
        Object.entries(parts.samples).map(([name, { driver, config }]) => [
          name,
          { driver, repository: 'hot', scratchDir: common.scratchDir, freshness: 'off', ...config },
        ]),
      ),
    },
    failoverGroups: {
      shop: {
        database: { ...pair.database, user: FAILOVER_USER },
        source: 'shop',
        primary: 'east',
        sites: { east: site(pair.primary), west: site(pair.standby) },
        fence: [{ type: 'stop-instance', timeout: '10s' }],
        traffic: [
          {
            type: 'rfc2136',
            server: dns.server,
            zone: ZONE,
            record: RECORD,
            ttl: TTL_SECONDS,
            key: { name: dns.key.name, algorithm: dns.key.algorithm, secret: file(parts.tsigFile) },
          },
        ],
        checks: [{ sql: 'select count(*) > 0 from writes' }],
        objectives: { rpo: '15m', rto: '1h' },
        approvals: { count: 1, within: '30m' },
      },
    },
  }
  adjust(config)
  return stringify(config)
}

/**
 * Sets the schedules to a time zone in which it is now noon, so that no nightly backup or retention runs during the
 * demonstration.
 */
export function postponeNightlySchedules(config: AdjustableConfig): void {
  // The names of these zones have the opposite sign: Etc/GMT+1 is one hour behind UTC.
  const hoursBehind = new Date().getUTCHours() - 12
  const timezone = `Etc/GMT${hoursBehind < 0 ? '' : '+'}${hoursBehind}`
  for (const { schedules = {} } of Object.values<{ schedules?: Record<string, object> }>(config.sources))
    for (const schedule of Object.values(schedules)) Object.assign(schedule, { timezone })
}
