import { HoldfastError, messageOf } from '../../core/errors.ts'

/** Converts a lock timeout in a Holdfast session or in pg_dump to a SOURCE_LOCKED error. Returns any other error unchanged. */
export function translateLockTimeout(error: unknown, server: string): unknown {
  // 55P03 is lock_not_available. pg_dump's error quotes the LOCK TABLE statement that failed.
  const table = /LOCK TABLE (.+) IN ACCESS SHARE MODE/.exec(messageOf(error))?.[1]
  if ((error as { code?: string }).code !== '55P03' && table === undefined) return error
  return new HoldfastError(
    'SOURCE_LOCKED',
    `Cannot read ${table ?? 'a table'} of ${server}: another session keeps it locked: ${messageOf(error)}`,
    {
      object: table ?? server,
      cause: error,
    },
  )
}
