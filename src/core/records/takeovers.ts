/**
 * Orders and describes takeovers. A control plane is a Temporal namespace with its workers. The one with the newest
 * takeover owns the repositories. Before the first takeover, every control plane counts as the owner.
 */
import { errors, type HoldfastError } from '../errors.ts'

/** The claim of a control plane to the repositories. */
export interface Takeover {
  /** Counts the takeovers of the installation, from 1. */
  number: number
  /** ISO 8601. Orders two takeovers that got the same number during a partition. */
  createdAt: string
  /** The address of the control plane's Temporal server. */
  address: string
  /** The person and the machine that took over, such as `ana@spare`. */
  actor: string
}

/** Returns true if `takeover` exists and is newer than `other`. */
export function isNewerTakeover(takeover: Takeover | undefined, other: Takeover | undefined): boolean {
  if (!takeover || !other) return takeover !== undefined
  return takeover.number === other.number ? takeover.createdAt > other.createdAt : takeover.number > other.number
}

/** Returns the newest takeover. If it occurs several times, returns the first occurrence. */
export const selectNewestTakeover = (takeovers: readonly (Takeover | undefined)[]): Takeover | undefined =>
  takeovers.reduce((newest, takeover) => (isNewerTakeover(takeover, newest) ? takeover : newest), undefined)

/** Describes a takeover as a sentence without a final period. */
export const describeTakeover = ({ number, createdAt, address, actor }: Takeover): string =>
  `${actor} moved the control plane to the Temporal at ${address} on ${createdAt} (takeover ${number})`

/** Creates the TAKEN_OVER error for an action that only the owner of the repositories may take. */
export const takenOverError = (action: string, takeover: Takeover): HoldfastError =>
  errors.takenOver(`Cannot ${action}: another control plane has taken over. ${describeTakeover(takeover)}`, {
    object: takeover.address,
  })
