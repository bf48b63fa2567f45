/** Faults that a test orders with POST /_stand-in/fault: they hold until the next order; `{}` ends them. */
import { Refused } from './errors.ts'

export interface Fault {
  /** How long snapshots take, in the place of `snapshot_ms`. */
  snapshotMs?: number
  /** A `held` snapshot stays in progress until the next order. */
  snapshot?: 'fails' | 'held'
  /** Neither an entry nor a snapshot can be written. */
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
