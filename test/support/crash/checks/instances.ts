/** Checks that a run left none of the temporary instances that restores and verifications create. */
import { join } from 'node:path'
import { processesIn } from '../../../../src/util/process/find-processes.ts'
import { listScratchDir } from '../../scratch-dir.ts'

/** Lists unexpected directories and processes in `scratchDir`. `kept` names the instances that are meant to remain. */
export async function instanceProblems(scratchDir: string, kept: readonly string[] = []): Promise<string[]> {
  const folders = (await listScratchDir(scratchDir)).filter((name) => !kept.includes(name))
  const servers = (await processesIn(scratchDir)).filter(
    ({ cwd }) => !kept.some((name) => cwd.startsWith(join(scratchDir, name))),
  )
  return [
    ...folders.map((name) => `folder ${name} among the scratch instances`),
    ...servers.map(({ pid, name, cwd }) => `process ${pid} ${name} in ${cwd}`),
  ]
}
