/** Runs the folders with the longest test files first, so that a run does not end with one long file while the other cores are idle. */
import { relative, sep } from 'node:path'
import { BaseSequencer, type TestSpecification } from 'vitest/node'

/** The test folders, slowest first. Within a folder, vitest orders the files by size or previous duration. */
export const FOLDERS = [
  'deploy',
  'e2e',
  'chaos',
  'workflows',
  'failover',
  'drivers',
  'table-restore',
  'stand-ins',
  'replay',
  'conformance',
  'unit',
]

export class LongestFirst extends BaseSequencer {
  /** Deals the files out in the order of their paths. Neighbouring files take similar times, so the shards do too. */
  override async shard(files: TestSpecification[]): Promise<TestSpecification[]> {
    const { index, count } = this.ctx.config.shard ?? { index: 1, count: 1 }
    return files.toSorted((a, b) => (a.moduleId < b.moduleId ? -1 : 1)).filter((_, at) => at % count === index - 1)
  }

  override async sort(files: TestSpecification[]): Promise<TestSpecification[]> {
    const root = `${this.ctx.config.root}${sep}test`
    const rank = ({ moduleId }: TestSpecification) => FOLDERS.indexOf(relative(root, moduleId).split(sep)[0] ?? '')
    return (await super.sort(files)).sort((a, b) => rank(a) - rank(b))
  }
}
