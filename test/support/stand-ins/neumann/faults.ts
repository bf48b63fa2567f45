/**
 * Faults that a test injects with POST /_stand-in/fault. Each request replaces the previous faults, and `{}` clears
 * them.
 */
import { Refused } from './errors.ts'

export interface Fault {
  /** Snapshot duration. Overrides `snapshot_ms`. */
  snapshotMs?: number
  /** A `held` snapshot stays in progress until the next fault request. */
  snapshot?: 'fails' | 'held'
  /** Makes client writes and snapshots fail with ENOSPC. */
  disk?: 'full'
}

export class Faults {
  current: Fault = {}
  private readonly waiting: (() => void)[] = []

  order(fault: Fault): void {
    this.current = fault
    for (const release of this.waiting.splice(0)) release()
  }

  nextOrder(): Promise<void> {
    return new Promise((resolve) => this.waiting.push(resolve))
  }

  checkDisk(): void {
    if (this.current.disk === 'full') throw new Refused(507, 'ENOSPC: no space left on device')
  }
}
