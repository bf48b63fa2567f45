import type { Command } from '../../process/command.ts'

const ATTRIBUTE_ARGS = ['--acls', '--xattrs', '--xattrs-include=*']

/**
 * Builds the tar command that archives the NUL-separated paths on its standard input, without recursion. It preserves numeric owners,
 * extended attributes, ACLs and sparse files.
 */
export function tarCreateCommand(root: string): Command {
  return {
    program: 'tar',
    args: [
      '--create',
      '--file=-',
      '--format=pax',
      // Access and change times would make two archives of the same tree differ.
      '--pax-option=delete=atime,delete=ctime',
      '--numeric-owner',
      ...ATTRIBUTE_ARGS,
      '--sparse',
      '--quoting-style=escape',
      '--warning=no-file-ignored',
      `--directory=${root}`,
      '--no-recursion',
      '--no-unquote',
      '--null',
      '--files-from=-',
    ],
    // The C locale keeps messages parseable and prevents character set conversion of names.
    env: { LC_ALL: 'C' },
  }
}

/** Builds the tar command that extracts its standard input into `folder`. Owners are restored only if the worker runs as root. */
export function tarExtractCommand(folder: string): Command {
  const owners = process.getuid?.() === 0 ? '--same-owner' : '--no-same-owner'
  return {
    program: 'tar',
    args: [
      '--extract',
      '--file=-',
      `--directory=${folder}`,
      // Otherwise tar stops reading at the end-of-archive marker, before the writer has closed the pipe.
      '--ignore-zeros',
      '--numeric-owner',
      owners,
      '--same-permissions',
      '--delay-directory-restore',
      ...ATTRIBUTE_ARGS,
      '--quoting-style=escape',
      '--warning=no-timestamp',
    ],
    env: { LC_ALL: 'C' },
  }
}
