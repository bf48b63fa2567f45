/** Configuration schema of the `files` driver. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  buildSchedulesSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { duration, localPath, verbatim } from '../../util/settings/values.ts'
import { SECRET_NAMES } from './secrets.ts'
import { describeDriver } from '../../driver-kit/description.ts'

const globs = z.array(z.string().min(1).regex(/^[^!]/, 'do not use "!": use include and exclude instead'))

/** Schema of a source with `driver: files`, which backs up a directory tree. */
export const filesSource = z.strictObject({
  driver: z.literal('files'),
  ...commonSourceFields,
  schedules: buildSchedulesSchema('scheduled'),
  verify: buildVerifySchema(
    z.union([
      z.strictObject({
        name: checkNameSchema,
        path: z.string().min(1).describe('file or folder in the restored tree'),
        exists: z.boolean().describe('whether it must exist'),
      }),
      z.strictObject({
        name: checkNameSchema,
        run: z
          .array(z.string())
          .min(1)
          .describe('command that runs in the restored folder and exits with 0 on success'),
      }),
    ]),
  ),
  root: verbatim.regex(/^\//, 'write the full path of the folder, like /etc/myapp').describe('full path of the folder'),
  include: globs
    .min(1)
    .optional()
    .describe('files to back up: names at any depth, or paths from the root, like /holdfast.yaml or infra/*.yml'),
  exclude: globs.default([]).describe('files to exclude, in the same syntax as include'),
  maxAge: duration.optional().describe('back up only files modified within this period, like 30d'),
  minAge: duration.optional().describe('back up only files unmodified for this period, such as rotated logs'),
  trustTimestamps: z
    .boolean()
    .default(true)
    .describe('skip files whose size and timestamps are unchanged; if false, a delta reads every file'),
  secrets: z
    .strictObject({
      exclude: globs.default(SECRET_NAMES).describe('file names to exclude because they contain secrets'),
      detect: z
        .boolean()
        .default(true)
        .describe('scan all files for private keys and tokens, and exclude matching files with a warning'),
      allow: globs
        .default([])
        .describe('files and folders to back up even if they look like secrets; ["*"] backs up all'),
    })
    .prefault({}),
  git: z
    .strictObject({
      commit: z.boolean().default(false).describe('commit changes to git before each backup, except secrets'),
      push: z.string().min(1).optional().describe('remote to push each commit to'),
      message: z
        .string()
        .min(1)
        .default('Backup {id}')
        .describe('commit message; {id} is the ID of the recovery point'),
    })
    .prefault({})
    .refine(({ commit, push }) => commit || push === undefined, { error: 'push needs commit: true', path: ['push'] }),
  gpg: z
    .strictObject({
      recipients: z.array(z.string().min(1)).min(1).describe('keys in the keyring, by fingerprint or e-mail address'),
      home: localPath.optional().describe('folder of the keyring, like GNUPGHOME'),
    })
    .optional()
    .describe('also encrypt with GPG. The worker then needs the secret key to verify and restore'),
})
export type FilesSourceConfig = z.infer<typeof filesSource>

/** The entry of this driver in the registry. */
export const files = describeDriver(filesSource, 'tree', ({ root }) => ({ path: root }))
