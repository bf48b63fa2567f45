/** Decides whether a failure is an outage, and whether other sources share its cause. */
import type { FailureParts } from './errors.ts'

/** A resource that several sources can share: the server that has their data, or a repository. */
export type OutageKind = 'server' | 'repository'

/** The part of the installation that caused a failure. */
export interface OutageCause {
  /** Absent if it may be either. */
  kind?: OutageKind
  /** If false, the error also has other causes. It then counts only if another observation shows the outage. */
  isCertain: boolean
}

/** The fields of a `HoldfastError`, or of a Temporal failure, that show whether it is an outage. */
interface ErrorFacts {
  code: string
  retryable: boolean
  details?: Pick<FailureParts, 'isOutage' | 'isSilent'>
}

/** These codes also cover a refused login or a missing database, but such an error is not retryable. */
const UNREACHABLE_CODES = ['SOURCE_UNREACHABLE', 'STORE_UNREACHABLE']

/**
 * Returns true if a server, its worker or a repository cannot be reached, so that a scheduled run retries. Returns
 * false if it answers and refuses, as for a wrong password.
 */
export function isOutageError({ code, retryable, details = {} }: ErrorFacts): boolean {
  const isUnreachable = UNREACHABLE_CODES.includes(code) && (retryable || details.isSilent === true)
  return details.isOutage ?? (isUnreachable || code === 'WORKER_UNREACHABLE')
}

/**
 * Returns the shared cause of an error, or undefined if the error concerns only its own source. Every outage has one.
 * So has a repository that refuses all of its sources, although no run waits for it.
 *
 * @param isOutage - See {@link isOutageError}.
 */
export function findOutageCause(code: string, isOutage: boolean): OutageCause | undefined {
  switch (code) {
    case 'SOURCE_UNREACHABLE':
      return isOutage ? { kind: 'server', isCertain: true } : undefined
    case 'STORE_UNREACHABLE':
    case 'STORE_DENIED':
    case 'REPOSITORY_FULL':
    case 'REPOSITORY_MISMATCH':
      return { kind: 'repository', isCertain: true }
    // The folder of a repository is missing, or only an object in it.
    case 'NOT_FOUND':
      return { kind: 'repository', isCertain: isOutage }
    case 'SPACE_SHORT':
      return { kind: 'repository', isCertain: false }
    // The worker of a database host is lost with that host.
    case 'WORKER_UNREACHABLE':
      return { kind: 'server', isCertain: false }
    case 'STALLED':
      return { isCertain: false }
    default:
      return isOutage ? { isCertain: false } : undefined
  }
}

/** Returns true if an outage with this error code is one of a repository. */
export const isRepositoryOutage = (code: string): boolean => findOutageCause(code, true)?.kind === 'repository'
