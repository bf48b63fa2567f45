/** Configuration schema of the `rocksdb` driver. */
import { z } from 'zod'
import {
  checkNameSchema,
  commonSourceFields,
  freshnessSchema,
  buildSchedulesSchema,
  buildVerifySchema,
} from '../../driver-kit/source-config.ts'
import { retention } from '../../driver-kit/retention-config.ts'
import { command, program, serverPath, taskHost, verbatim } from '../../util/settings/values.ts'
import type { Job } from '../../driver-kit/job.ts'
import { describeDriver } from '../../driver-kit/description.ts'

const keyCheck = z.strictObject({
  name: checkNameSchema,
  get: z.string().describe('key, as text or as 0x and hexadecimal digits'),
  equals: z.string().describe('expected value, in the same encoding as the key'),
  columnFamily: z.string().default('default'),
})
const commandCheck = z.strictObject({
  name: checkNameSchema,
  run: command.describe('command that exits with 0 if the check passes; {path} is a writable clone of the store'),
})

/** Schema of a source with `driver: rocksdb`, which backs up a RocksDB directory through checkpoints. */
export const rocksdbSource = z.strictObject({
  driver: z.literal('rocksdb'),
  ...commonSourceFields,
  host: taskHost,
  path: verbatim.regex(/^\/.*[^/]$/, 'write the full path, like /srv/store/data').describe('folder of the database'),
  schedules: buildSchedulesSchema('scheduled', 'incremental'),
  verify: buildVerifySchema(z.union([keyCheck, commandCheck])),
  retention: retention.prefault({ kinds: { scheduled: { keepLast: 7 }, incremental: { keepLast: 10 } } }),
  autoVerify: commonSourceFields.autoVerify.default(true),
  freshness: freshnessSchema.default('48h'),
  sizeLimit: commonSourceFields.sizeLimit.default('100GB'),
  checkpoint: z
    .strictObject({
      command: command.describe(
        "the store's own command that writes a checkpoint of {path} to the new folder {checkpoint}",
      ),
    })
    .optional()
    .describe('how to take a checkpoint; by default with ldb'),
  checkpointDir: serverPath
    .startsWith('/')
    .optional()
    .describe('folder for checkpoints, on the same file system as the database; by default <path>.checkpoints'),
  programs: z.strictObject({ ldb: program.default('ldb') }).prefault({}),
  storeVersion: z
    .strictObject({
      name: z
        .string()
        .regex(/^(?!ldb$)[a-z][a-z0-9_-]*$/, 'use lower case letters, digits, "-" and "_", and not ldb')
        .default('store')
        .describe('name of the version in reports'),
      command: command.describe(
        'command that prints the version in its first line, like [store, --version]; {path} is the folder of the database',
      ),
    })
    .optional()
    .describe('version of the program that uses the store, recorded with each backup'),
  openCheck: z
    .union([z.literal('ldb'), command])
    .default('ldb')
    .describe(
      'how to test a restored store: ldb, or a command with {path} if the store has its own comparator or merge operator',
    ),
  columnFamilies: z
    .array(z.string())
    .default([])
    .describe('column families that must exist; all column families are backed up regardless'),
  service: z
    .strictObject({
      stop: command.describe('stops the program that uses the store; does nothing if it is not running'),
      start: command.describe('starts that program; does nothing if it is running'),
    })
    .optional()
    .describe(
      'commands that stop and start the application during a restore in place. If omitted, you must do so manually',
    ),
})
export type RocksdbSourceConfig = z.infer<typeof rocksdbSource> & {
  /** For tests: how long to retry until a checkpoint completes without a concurrent flush or compaction. */
  checkpointTimeoutMs?: number
}
export type RocksdbJob = Job<RocksdbSourceConfig>

/** The entry of this driver in the registry. */
export const rocksdb = describeDriver(rocksdbSource, 'native', ({ path }) => ({ path }))
