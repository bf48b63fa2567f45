/** Decides from an error code whether a failure is caused by a server or a repository that other sources share. */

/** What several sources can share: the server that has their data, or a repository. */
export type OutageKind = 'server' | 'repository'

/** The part of the installation that caused a failure. */
export interface OutageCause {
  /** Absent if it may be either. */
  kind?: OutageKind
  /** If false, the error also has other causes. It then counts only if another observation shows the outage. */
  isCertain: boolean
}

/**
 * Returns the shared cause of an error, or undefined if the error concerns only its own source.
 *
 * @param error - `retryable` is false for a refused login or a missing database, which are SOURCE_UNREACHABLE too.
 */
export function findOutageCause({ code, retryable }: { code: string; retryable: boolean }): OutageCause | undefined {
  switch (code) {
    case 'SOURCE_UNREACHABLE':
      return retryable ? { kind: 'server', isCertain: true } : undefined
    case 'STORE_UNREACHABLE':
    case 'STORE_DENIED':
    case 'REPOSITORY_FULL':
    case 'REPOSITORY_MISMATCH':
      return { kind: 'repository', isCertain: true }
    // A missing folder, and a full disk.
    case 'NOT_FOUND':
    case 'SPACE_SHORT':
      return { kind: 'repository', isCertain: false }
    // The worker of a database host is lost with that host.
    case 'WORKER_UNREACHABLE':
      return { kind: 'server', isCertain: false }
    case 'SET_INCOMPLETE':
      return retryable ? { isCertain: false } : undefined
    case 'STALLED':
      return { isCertain: false }
    default:
      return undefined
  }
}
