/** Selects the streams that belong to a source and orders them for backup and restore. */
import { globToRegExp } from '../../core/format.ts'
import type { StreamConfig, StreamInfo } from './client.ts'
import type { NatsSourceConfig } from './config.ts'

/** Name prefix of the streams in which a restore in place stores its state. These streams are never backed up. */
export const JOURNAL_STREAM_PREFIX = 'HOLDFAST_RESTORE_'

export function selectStreams<T extends Pick<StreamInfo, 'config'>>(
  { streams: { include, exclude } }: NatsSourceConfig,
  all: readonly T[],
): T[] {
  const matches = (patterns: readonly string[], name: string) =>
    patterns.some((pattern) => globToRegExp(pattern).test(name))
  return all.filter(
    ({ config: { name } }) =>
      !name.startsWith(JOURNAL_STREAM_PREFIX) && matches(include, name) && !matches(exclude, name),
  )
}

export const filterByPattern = (pattern: string, names: readonly string[]): string[] =>
  names.filter((name) => globToRegExp(pattern).test(name))

/** Returns the names of the streams in the same account that this stream mirrors or sources. */
function listOrigins({ mirror, sources }: StreamConfig): string[] {
  return [...(mirror ? [mirror] : []), ...(sources ?? [])].filter(({ external }) => !external).map(({ name }) => name)
}

/**
 * Sorts streams so that an origin stream comes before the streams that copy its messages (through `mirror` or
 * `sources`). Backups use the reverse order, so that the backup of a copy has no messages newer than the backup of its
 * origin.
 */
export function sortOriginsFirst(configs: readonly StreamConfig[]): StreamConfig[] {
  const pending = new Map(configs.map((config) => [config.name, config]))
  const ordered: StreamConfig[] = []
  const visit = (config: StreamConfig) => {
    if (!pending.delete(config.name)) return
    for (const origin of listOrigins(config)) {
      const found = pending.get(origin)
      if (found) visit(found)
    }
    ordered.push(config)
  }
  for (const config of [...configs].sort((a, b) => (a.name < b.name ? -1 : 1))) visit(config)
  return ordered
}

/**
 * Describes a stream as a plain stream, key-value bucket or object bucket, based on the `KV_` and `OBJ_` name prefixes.
 */
export function describeStreamKind(name: string): string {
  const [, kind, bucket] = /^(KV|OBJ)_(.+)$/s.exec(name) ?? []
  return kind === undefined ? 'stream' : `${kind === 'KV' ? 'key-value' : 'object'} bucket ${bucket}`
}

/** Returns true if one subject can match both patterns. NATS forbids this for two streams of the same account. */
export function doSubjectsOverlap(a: string, b: string): boolean {
  const left = a.split('.')
  const right = b.split('.')
  for (let index = 0; ; index += 1) {
    const token = left[index]
    const other = right[index]
    if (token === undefined || other === undefined) return token === other
    if (token === '>' || other === '>') return true
    if (token !== other && token !== '*' && other !== '*') return false
  }
}
