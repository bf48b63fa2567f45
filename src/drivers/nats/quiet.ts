/**
 * The configuration under which a snapshot is restored to be compared: nobody publishes to the stream, nothing is fetched
 * from elsewhere, nothing goes by age, and no space is promised that this server may not have.
 */
import { type StreamConfig, omitFields } from './answers.ts'

/** Stream metadata key that holds the restore marker. */
export const RESTORE_MARKER_KEY = 'holdfast-restore'

/**
 * Returns a configuration that keeps a restored stream unchanged until it is verified: no public subjects, sources or expiry. A stream
 * update can undo all of this. A mirror keeps its `mirror` setting, because an update cannot add it.
 */
export function isolateStreamConfig(config: StreamConfig, mark: string): StreamConfig {
  const off = ['allow_msg_ttl', 'allow_msg_schedules'].filter((field) => config[field] === true)
  return {
    ...omitFields(config, ['sources', 'republish', 'subject_delete_marker_ttl']),
    ...Object.fromEntries(off.map((field) => [field, false])),
    max_age: 0,
    ...(!config.mirror && { subjects: [`_holdfast.${config.name}`] }),
    metadata: { ...config.metadata, [RESTORE_MARKER_KEY]: mark },
  }
}

/** Returns the isolated configuration for a standalone scratch server: file storage, one replica, no mirror and no reserved space. */
export function toScratchStreamConfig(config: StreamConfig, mark: string): StreamConfig {
  const alone = omitFields(config, ['mirror', 'mirror_direct', 'placement'])
  return { ...isolateStreamConfig(alone, mark), storage: 'file', num_replicas: 1, max_bytes: -1 }
}

/** Returns the names of the fields that differ between two configurations, ignoring `metadata`. */
export function listChangedFields(config: StreamConfig, copy: StreamConfig): string[] {
  const fields = new Set([...Object.keys(config), ...Object.keys(copy)])
  return [...fields].filter((field) => field !== 'metadata' && JSON.stringify(config[field]) !== JSON.stringify(copy[field]))
}
