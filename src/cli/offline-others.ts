/** What to type after an offline restore of what is no dump. */
import { join } from 'node:path'
import type { Manifest } from '../core/records.ts'
import { quoteShellArg } from '../core/shell.ts'

/** The heading of the manual restore section in every driver's README. */
export const MANUAL_RESTORE_HEADING = 'By hand, with Holdfast gone'
const TAR = "tar --extract --numeric-owner --same-permissions --acls --xattrs --xattrs-include='*'"

/** Returns the commands that extract a backup of the `files` driver. Only root can restore file ownership. */
function listExtractCommands({ artifacts }: Manifest, into: string): string[] {
  const found = artifacts.find(({ role }) => role === 'tree')
  if (!found) return []
  const [file, tree] = [quoteShellArg(join(into, found.part)), quoteShellArg(join(into, 'tree'))]
  const open =
    found['inner'] === 'gpg' ? `gpg --decrypt ${file} | zstd -d | ${TAR} --directory=${tree}` : `${TAR} --directory=${tree} --file=${file}`
  return [`mkdir ${tree}`, open]
}

/** The restore program is defined in holdfast.yaml, which is not available offline, so the instruction has a placeholder. */
const listCommandDriverSteps = (_: Manifest, into: string): string[] => [
  `# Pass the data to the restore command of the source: HOLDFAST_TARGET=scratch HOLDFAST_DIR=<a folder> <program> < ${quoteShellArg(join(into, 'data'))}`,
]

const STEPS_BY_DRIVER: Readonly<Record<string, (manifest: Manifest, into: string) => string[]>> = {
  files: listExtractCommands,
  command: listCommandDriverSteps,
  'postgres-basebackup': listBaseBackupSteps,
}

/** Returns the manual steps for a recovery point that is not a PostgreSQL dump. Falls back to a reference to the driver's README. */
export const listManualSteps = (manifest: Manifest, into: string): string[] =>
  STEPS_BY_DRIVER[manifest.driver]?.(manifest, into) ?? [
    `# The decrypted files are in ${quoteShellArg(into)}. How to load them: src/drivers/${manifest.driver}/README.md, "${MANUAL_RESTORE_HEADING}"`,
  ]

function listBaseBackupSteps({ artifacts, versions }: Manifest, into: string): string[] {
  const archives = artifacts.filter(({ role }) => role === 'files').map(({ part }) => quoteShellArg(part))
  const folders = archives.map((_, index) => (archives.length === 1 ? 'cluster' : `backup-${index}`))
  return [
    `# Give the files to the user that runs PostgreSQL. Run these commands as that user, with the programs of PostgreSQL ${versions['postgresql']}`,
    `cd ${quoteShellArg(into)}`,
    ...archives.map((archive, index) => `mkdir -m 700 ${folders[index]} && tar -x -f ${archive} -C ${folders[index]}`),
    ...(archives.length > 1 ? [`pg_combinebackup --output cluster ${folders.join(' ')}`] : []),
    'mv wal/* cluster/pg_wal/',
    '# The folder cluster is the data directory as of this backup, without later writes. Check its settings, and start it with archive_mode = off',
  ]
}
