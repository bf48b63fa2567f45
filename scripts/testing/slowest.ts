/** A vitest reporter that lists the slowest files at the end of a run, to make slowdowns visible. */
import { relative } from 'node:path'
import type { Reporter, TestModule, Vitest } from 'vitest/node'

export interface FileTime {
  /** Path relative to the project root. */
  file: string
  /** Elapsed time from the import of the test file to the end of its last hook. */
  seconds: number
  cpuSeconds: number
}

/** Number of files to list. HOLDFAST_SLOWEST_FILES overrides it. */
const DEFAULT_FILE_COUNT = 15

export default class SlowestFiles implements Reporter {
  private root = ''

  onInit({ config }: Vitest): void {
    this.root = config.root
  }

  onTestRunEnd(modules: readonly TestModule[]): void {
    const times = modules.map((module) => ({ file: relative(this.root, module.moduleId), ...readModuleTimes(module) }))
    process.stdout.write(
      `${formatSlowestFiles(times, Number(process.env['HOLDFAST_SLOWEST_FILES'] ?? DEFAULT_FILE_COUNT)).join('\n')}\n\n`,
    )
  }
}

/** Returns report lines for the slowest files, plus totals per folder if the run covered several folders. */
export function formatSlowestFiles(files: readonly FileTime[], count = DEFAULT_FILE_COUNT): string[] {
  const folders = [...Map.groupBy(files, ({ file }) => file.split('/').slice(0, 2).join('/'))].map(
    ([name, members]) => ({
      file: `${name}: ${members.length} ${members.length === 1 ? 'file' : 'files'}`,
      seconds: sum(members.map(({ seconds }) => seconds)),
      cpuSeconds: sum(members.map(({ cpuSeconds }) => cpuSeconds)),
    }),
  )
  return [
    'Slowest test files:',
    '    time      CPU',
    ...sortSlowestFirst(files).slice(0, count).map(formatLine),
    ...(folders.length > 1 ? ['By folder:', ...sortSlowestFirst(folders).map(formatLine)] : []),
  ]
}

const sortSlowestFirst = (times: readonly FileTime[]) => times.toSorted((a, b) => b.seconds - a.seconds)
const formatLine = ({ file, seconds, cpuSeconds }: FileTime) =>
  `${formatSeconds(seconds)} ${formatSeconds(cpuSeconds)}  ${file}`
const formatSeconds = (seconds: number) => `${seconds.toFixed(1)} s`.padStart(8)
const sum = (values: readonly number[]) => values.reduce((total, value) => total + value, 0)

function readModuleTimes(module: TestModule): Pick<FileTime, 'seconds' | 'cpuSeconds'> {
  const { setupDuration, collectDuration, duration } = module.diagnostic()
  return { seconds: (setupDuration + collectDuration + duration) / 1000, cpuSeconds: module.meta().cpuSeconds ?? 0 }
}
