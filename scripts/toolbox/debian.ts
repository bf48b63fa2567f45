/** Installs Debian packages without starting their services or creating a PostgreSQL cluster. */
import { existsSync, readFileSync } from 'node:fs'
import { mkdir, rm, writeFile } from 'node:fs/promises'
import type { InstallProgress } from '../../src/util/programs/progress.ts'
import { aptInstall } from '../../src/util/programs/required-programs.ts'
import { lookUpProgram } from './find.ts'
import type { ToolboxProgram } from './programs.ts'

const FILE_MARKER = "# Put here by Holdfast's toolbox while it installs packages; removed afterwards.\n"
/**
 * Debian's package scripts run this hook before they start a service. If the hook exits with 101, the service is not
 * started.
 */
const POLICY_FILE = '/usr/sbin/policy-rc.d'
/** Prevents the PostgreSQL package from creating and starting the cluster "main" on first installation. */
const CREATECLUSTER_FILE = '/etc/postgresql-common/createcluster.d/zz-holdfast.conf'

/** Returns the distinct Debian packages that provide the programs. */
export function debianPackages(programs: readonly ToolboxProgram[]): string[] {
  return [...new Set(programs.flatMap(({ from }) => ('debian' in from ? [from.debian] : [])))]
}

/** Returns true if this process runs as root and apt-get is available. */
export function canInstallDebian(): boolean {
  return process.getuid?.() === 0 && lookUpProgram('apt-get') !== undefined
}

/** Installs the packages. Does not upgrade installed packages, so that no running server is restarted. */
export async function installDebian(
  packages: readonly string[],
  progress: InstallProgress,
  signal?: AbortSignal,
): Promise<void> {
  const restore = await suppressServiceStarts()
  await aptInstall(packages, { progress, signal }).finally(restore)
}

/**
 * Prevents apt from starting services, and returns a function that undoes this. An existing policy-rc.d file is left
 * unchanged.
 */
async function suppressServiceStarts(): Promise<() => Promise<void>> {
  const files: string[] = []
  if (!existsSync(POLICY_FILE) || readFileSync(POLICY_FILE, 'utf8').includes(FILE_MARKER)) {
    await writeFile(POLICY_FILE, `#!/bin/sh\n${FILE_MARKER}exit 101\n`, { mode: 0o755 })
    files.push(POLICY_FILE)
  }
  await mkdir('/etc/postgresql-common/createcluster.d', { recursive: true })
  await writeFile(CREATECLUSTER_FILE, `${FILE_MARKER}create_main_cluster = false\n`)
  files.push(CREATECLUSTER_FILE)
  return async () => {
    for (const file of files) await rm(file, { force: true })
  }
}
