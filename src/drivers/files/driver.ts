/**
 * The driver for files and configuration. It stores a directory as a tar archive with an index, and verifies restores
 * file by file.
 */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup } from './backup.ts'
import type { FilesSourceConfig } from './config.ts'
import { preflight } from './preflight.ts'
import { inPlace, restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<FilesSourceConfig> = {
  preflight,
  backup,
  restore,
  verify,
  increments: 'deltas',
  restoreOptions: ['parts', 'patterns', 'into', 'skipUnrestorable'],
  partsHint: 'files or folders, like etc/nginx',
  inPlace,
  programs: ({ git, gpg }) => [
    { program: 'tar', purpose: 'archives and unpacks folders' },
    ...(git.commit ? [{ program: 'git', purpose: 'commits configuration', isBackupOnly: true as const }] : []),
    ...(gpg ? [{ program: 'gpg', purpose: 'encrypts folders' }] : []),
  ],
}
