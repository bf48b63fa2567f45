/**
 * Runs the folders with the longest test files first, so that a run does not end with one long file while the other
 * cores are idle.
 */
import { hash } from 'node:crypto'
import { relative, sep } from 'node:path'
import { BaseSequencer, type TestSpecification } from 'vitest/node'

/** The test folders, slowest first. Within a folder, vitest orders the files by size or previous duration. */
export const FOLDERS = [
  'deploy',
  'upgrade',
  'frozen',
  'e2e',
  'chaos',
  'workflows',
  'failover',
  'drivers',
  'table-restore',
  'stand-ins',
  'replay',
  'conformance',
  'integration',
  'unit',
]

export class LongestFirst extends BaseSequencer {
  /**
   * Assigns each file by the hash of its path. A new file moves no other, so shards that ran on different commits leave
   * no gap.
   */
  override async shard(files: TestSpecification[]): Promise<TestSpecification[]> {
    const { index, count } = this.ctx.config.shard ?? { index: 1, count: 1 }
    const findShard = ({ moduleId }: TestSpecification) =>
      hash('sha256', relative(this.ctx.config.root, moduleId), 'buffer').readUInt8() % count
    return files.filter((file) => findShard(file) === index - 1)
  }

  override async sort(files: TestSpecification[]): Promise<TestSpecification[]> {
    const root = `${this.ctx.config.root}${sep}test`
    const rank = ({ moduleId }: TestSpecification) => FOLDERS.indexOf(relative(root, moduleId).split(sep)[0] ?? '')
    return (await super.sort(files)).sort((a, b) => rank(a) - rank(b))
  }
}
