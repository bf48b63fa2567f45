/** The step that points a further DNS record, such as an API's host name, to the new site. */
import type { DnsStepConfig, Rfc2136Config, Route53Config, TrafficConfig } from '../../config/schema.ts'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { requireProgram } from '../../util/process/command.ts'
import { createDnsProvider } from '../dns/provider.ts'
import {
  ADDRESS_RECORD_TYPES,
  type DnsDestination,
  type DnsRecordState,
  describeRecordState,
  isSameRecordState,
  parseNameServer,
  recordForAddress,
  toAbsoluteName,
} from '../dns/records.ts'
import { formatCommand, formatSecret } from '../runbook/shell.ts'
import type { StepType, SwitchContext } from './step-type.ts'

type Step = DnsStepConfig

const getDestination = ({ addresses }: Step, { group }: SwitchContext, site: string): DnsDestination => ({
  site,
  address: addresses?.[site] ?? group.sites[site]?.address ?? '',
})

export const dnsStep: StepType<Step, DnsRecordState> = {
  describe: ({ traffic }, { to }) => `point ${traffic.record} to ${to}`,

  async precheck({ traffic }, { signal }) {
    if (traffic.type === 'rfc2136') for (const program of ['dig', 'nsupdate']) requireProgram({ program })
    const checks = await (await createDnsProvider(traffic)).precheck({ signal })
    const failed = checks.find(({ ok }) => !ok)
    if (failed) throw errors.checkFailed(failed.detail, { next: failed.next })
    return checks.map(({ detail }) => detail).join('; ')
  },

  inspect: async ({ traffic }, { signal }) => (await createDnsProvider(traffic)).current({ signal }),

  async run(step, job) {
    const provider = await createDnsProvider(step.traffic)
    await job.requireCurrent()
    const { now, confirmedBy } = await provider.move(getDestination(step, job, job.to), { signal: job.signal })
    return { detail: `${now.record} is ${describeRecordState(now)}, confirmed by ${confirmedBy.join(', ')}` }
  },

  async undo(step, job, previous) {
    const provider = await createDnsProvider(step.traffic)
    const current = await provider.current({ signal: job.signal })
    if (!isSameRecordState(current, previous))
      await provider.move(getDestination(step, job, job.from), { signal: job.signal, previous: current })
  },

  runbook: (step, context) => ({
    run: formatDnsChange(step.traffic, getDestination(step, context, context.to)),
    undo: formatDnsChange(step.traffic, getDestination(step, context, context.from)),
  }),
}

/** Returns the shell commands that point a DNS record to a site. */
export const formatDnsChange = (traffic: TrafficConfig, destination: DnsDestination): string[] =>
  traffic.type === 'rfc2136' ? formatNsupdate(traffic, destination) : formatRoute53Change(traffic, destination)

function formatNsupdate({ server, zone, record, ttl, key }: Rfc2136Config, { address }: DnsDestination): string[] {
  const { host, port } = parseNameServer(server)
  const { type, value } = recordForAddress(address)
  const name = toAbsoluteName(record)
  const update = [
    `server ${host} ${port}`,
    `zone ${zone}`,
    ...ADDRESS_RECORD_TYPES.map((oldType) => `update delete ${name} ${oldType}`),
    `update add ${name} ${ttl} ${type} ${value}`,
    'send',
  ]
  const lines = [
    `${quoteShellArg(`key ${key.algorithm}:${key.name} `)}${formatSecret(key.secret, `${key.name}_dns_key`)}`,
    ...update.map(quoteShellArg),
  ]
  return [
    `printf '%s\\n' \\\n  ${lines.join(' \\\n  ')} | nsupdate -v`,
    `${formatCommand(['dig', '+short', `@${host}`, '-p', String(port), name, type])} | grep -Fx ${quoteShellArg(value)}`,
  ]
}

function formatRoute53Change(config: Route53Config, { site, address }: DnsDestination): string[] {
  const { record, recordType, ttl, aliasZone, setIdentifier, weight, endpoint, accessKeyId, secretAccessKey } = config
  const value = config.values?.[site] ?? address
  const aliasZoneId = typeof aliasZone === 'string' ? aliasZone : aliasZone?.[site]
  const target =
    recordType === 'ALIAS'
      ? { Type: 'A', AliasTarget: { HostedZoneId: aliasZoneId, DNSName: value, EvaluateTargetHealth: false } }
      : { Type: recordForAddress(value).type, TTL: ttl, ResourceRecords: [{ Value: value }] }
  const batch = {
    Changes: [
      {
        Action: 'UPSERT',
        ResourceRecordSet: { Name: record, SetIdentifier: setIdentifier, Weight: weight, ...target },
      },
    ],
  }
  const credentials =
    accessKeyId && secretAccessKey
      ? `AWS_ACCESS_KEY_ID=${formatSecret(accessKeyId, 'aws_access_key_id')} AWS_SECRET_ACCESS_KEY=${formatSecret(secretAccessKey, 'aws_secret_access_key')} `
      : ''
  const aws = `${credentials}${formatCommand(['aws', ...(endpoint ? ['--endpoint-url', endpoint] : []), 'route53'])}`
  const change = `change-resource-record-sets --hosted-zone-id ${quoteShellArg(config.zone)} --query ChangeInfo.Id --output text`
  return [
    `change=$(${aws} ${change} \\\n  --change-batch ${quoteShellArg(JSON.stringify(batch))})`,
    `${aws} wait resource-record-sets-changed --id "$change"`,
  ]
}
