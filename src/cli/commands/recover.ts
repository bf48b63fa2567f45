/** Registers `recover`, which rebuilds an installation from a recovery kit. */
import { AS_OF_OPTION, collectRepeated, parseTimeArgument } from '../context.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import { recoverFromKit } from '../run-recover.ts'
import { PASSPHRASE_OPTION } from '../recovery-kit.ts'

/** Registers `recover`. */
export function addRecoverCommand(program: CliCommand): void {
  program
    .command('recover <kit>')
    .description('after a total loss, restore the installation and all sources from a recovery kit')
    .option('--into <folder>', 'folder for the configuration and the keys (default: the current one)')
    .option('--server <connection>', 'administrator of the PostgreSQL server that receives the dumps')
    .option(
      '--to <source=destination>',
      'a server, a folder, keep or skip, for one source; repeatable',
      collectRepeated,
    )
    .option('--repository <name=location>', 'folder or URL that has the repository now; repeatable', collectRepeated)
    .option(
      '--time <time>',
      'like 2026-01-15T12:00:00Z or "20m ago" (default: the last stored commit)',
      parseTimeArgument,
    )
    .option('--set <name>', 'use the newest complete backup of this set for its sources')
    .option('--point <source=id>', 'use this recovery point instead of the newest; repeatable', collectRepeated)
    .option('--skip-unrestorable', 'go on without the objects that the server rejects; list them')
    .option('--role <old=new>', "give a role's objects to another role; repeatable", collectRepeated)
    .option(
      '--accept-difference <table>',
      'keep this table even if its loaded rows differ; repeatable',
      collectRepeated,
    )
    .option(...AS_OF_OPTION)
    .option(...PASSPHRASE_OPTION)
    .handle(recoverFromKit)
}
