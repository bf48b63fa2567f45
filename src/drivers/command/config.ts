/** Configuration schema of the `command` driver. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildStallTimeoutSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { credential, duration } from '../../util/settings/values.ts'
import { describeDriver } from '../../driver-kit/description.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

const argument = z
  .string()
  .regex(
    /^(?![\s\S]*\$\{(?:env|file|command):)/,
    'arguments are visible to all users of the machine: put secrets into env',
  )
const program = withKind('command', z.array(argument).min(1))

/** Schema of a source with `driver: command`, which is backed up, restored and verified by user-supplied commands. */
export const commandSource = z.strictObject({
  driver: z.literal('command'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(
    z.strictObject({
      name: checkNameSchema,
      run: program.describe(
        'command that checks the restored store and exits with 0 on success; it has the same environment as verify',
      ),
    }),
  ),
  commands: z
    .strictObject({
      backup: program.describe('writes the data to standard output; the backup is stored only if it exits with 0'),
      restore: program.describe(
        'reads the data from standard input, and restores it to HOLDFAST_DIR, or in place if HOLDFAST_TARGET is source',
      ),
      verify: program.describe(
        'checks the restored data and exits with 0 on success. Each line "ok name" or "not ok name: reason" is one check',
      ),
      check: program
        .optional()
        .describe(
          'preflight check: exit code 0 to proceed, 75 to retry later. Lines "version name value" and "bytes number" are recorded',
        ),
      counts: program
        .optional()
        .describe('prints lines "name value", which are compared between the source and the restored data'),
      fingerprint: program
        .optional()
        .describe('prints one line that identifies the live store. Needed to restore in place'),
      cleanup: program
        .optional()
        .describe('removes resources that restore created outside HOLDFAST_DIR; must be idempotent'),
    })
    .describe(
      'your commands. They get the environment variables HOLDFAST_SOURCE, HOLDFAST_POINT, HOLDFAST_TARGET, HOLDFAST_DIR and HOLDFAST_DEPTH',
    ),
  env: z
    .record(
      z
        .string()
        .regex(
          /^(?!HOLDFAST_)[A-Za-z_][A-Za-z0-9_]*$/,
          'use letters, digits and "_", and no name that begins with HOLDFAST_',
        ),
      credential,
    )
    .default({})
    .describe('additional environment variables for all commands'),
  timeout: duration.default('6h').describe('timeout of each command'),
  // A healthy command may wait for a remote system without output, CPU time or I/O.
  stallTimeout: buildStallTimeoutSchema('6h'),
  osUser: z.string().optional().describe('user that runs the commands if the worker runs as root'),
})
export type CommandSourceConfig = z.infer<typeof commandSource>

/** The entry of this driver in the registry. */
export const command = describeDriver(commandSource, 'output', () => ({}))
