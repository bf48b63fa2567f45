/** Runs archive_command on the leader for each segment in order, retrying until it exits with 0. */
import { run } from '../../../../src/util/process/run.ts'
import { messageOf } from '../../../../src/core/errors.ts'
import type { Segment } from './log.ts'
import type { Raft } from './raft.ts'
import { writeState } from './state.ts'

const RETRY_MS = 500

export class Archiver {
  failures = 0
  private busy = false
  private notBefore = 0
  private readonly raft: Raft
  private readonly stopping: AbortSignal

  constructor(raft: Raft, stopping: AbortSignal) {
    this.raft = raft
    this.stopping = stopping
  }

  /** Closed segments that are not archived yet. */
  get pending(): Segment[] {
    return this.raft.folder.log.closed.filter(({ last }) => last > this.raft.archived)
  }

  /** Called periodically. */
  async work(): Promise<void> {
    const { folder } = this.raft
    const { archive_command: command, archive_timeout: seconds } = folder.config.wal
    folder.log.closeIfOlderThan(seconds * 1000)
    if (this.busy || !command || !this.raft.isLeader || performance.now() < this.notBefore) return
    this.busy = true
    try {
      // Archive only committed entries, because uncommitted entries may still be replaced.
      for (const segment of this.pending.filter(({ last }) => last <= this.raft.commit))
        await this.archive(segment, command)
    } catch (error) {
      this.failures++
      this.notBefore = performance.now() + RETRY_MS
      process.stderr.write(`archive_command: ${messageOf(error)}\n`)
    } finally {
      this.busy = false
    }
  }

  private async archive({ path, name, last }: Segment, command: string): Promise<void> {
    const line = command.replaceAll('%p', path).replaceAll('%f', name)
    await run({ program: 'sh', args: ['-c', line] }, { signal: this.stopping })
    const { state, dir } = this.raft.folder
    state.archived = Math.max(state.archived, last)
    writeState(dir, state)
  }
}
