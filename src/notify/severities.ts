/** How soon an incident is told, and on which channels. Pure. */
import type { ChannelConfig, NotificationsConfig } from '../config/schema.ts'
import { INCIDENT_KINDS, type IncidentKind, type Severity } from '../contract/notify.ts'
import { parseDurationSeconds } from '../core/duration.ts'

/** The channel types for each severity, if the configuration names no channels for it. */
const DEFAULT_CHANNEL_TYPES: Record<Severity, readonly ChannelConfig['type'][]> = {
  P1: ['pagerduty', 'slack', 'email', 'ntfy', 'webhook'],
  P2: ['slack', 'email', 'ntfy', 'webhook'],
  P3: ['email', 'webhook'],
  P4: ['email', 'webhook'],
}

export const getSeverity = ({ incidents }: Pick<NotificationsConfig, 'incidents'>, kind: IncidentKind): Severity =>
  incidents[kind] ?? INCIDENT_KINDS[kind]

export const delayMs = ({ severities }: Pick<NotificationsConfig, 'severities'>, severity: Severity): number =>
  1000 * parseDurationSeconds(severities[severity].after)

/**
 * Returns the operator channels for a severity. Falls back to all operator channels if none has a default type, so that no incident is
 * lost.
 */
export function selectOperatorChannels(
  { channels, severities }: Pick<NotificationsConfig, 'channels' | 'severities'>,
  severity: Severity,
): string[] {
  const named = severities[severity].channels
  if (named) return named.filter((name) => channels[name]?.audience === 'operators')
  const all = Object.entries(channels).filter(([, { audience }]) => audience === 'operators')
  const usual = all.filter(([, { type }]) => DEFAULT_CHANNEL_TYPES[severity].includes(type))
  return (usual.length > 0 ? usual : all).map(([name]) => name)
}

export const selectCustomerChannels = ({ channels }: Pick<NotificationsConfig, 'channels'>): string[] =>
  Object.entries(channels).flatMap(([name, { audience }]) => (audience === 'customers' ? [name] : []))
