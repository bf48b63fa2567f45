/** The description of restored instances, for the command line, the web UI and the API. */
import { z } from 'zod'
import { isoTime } from '../core/records/schemas.ts'

const listedInstanceSchema = z.object({
  source: z.string(),
  instance: z.string(),
  host: z.string().optional().describe('the host of the source, or else the name of the data worker'),
  recoveryPoint: z.string().describe('the restored recovery point, or the base backup of a point-in-time recovery'),
  recoveredTo: z.string().optional().describe('the time or position at which a point-in-time recovery stopped'),
  tables: z.array(z.string()).optional().describe('the requested tables; absent if everything was restored'),
  owner: z.string().optional().describe('who started the restore'),
  createdAt: isoTime,
  connect: z
    .string()
    .describe('a shell command that opens the instance on its host, unless its state is waiting or stopped'),
  destination: z.string().optional().describe('the folder that the user chose; Holdfast never deletes it'),
  expiresAt: isoTime.optional().describe('absent if the instance is kept until it is discarded'),
  keptBecause: z.string().optional(),
  state: z
    .enum(['running', 'in use', 'waiting', 'stopped', 'stored', 'unknown'])
    .describe(
      'observed now. in use: a client is connected. waiting: a preview whose server starts for a copy-back, or if it is kept. stopped: its server is gone, as after a reboot. stored: it has no server of its own',
    ),
})
/** A restored instance with its current state. */
export type ListedInstance = z.infer<typeof listedInstanceSchema>

export const instanceListingSchema = z
  .object({
    instances: z.array(listedInstanceSchema),
    problems: z.array(z.string()).describe('the hosts that did not answer, whose instances are missing from the list'),
  })
  .describe('The restored instances of all hosts, newest first')
/** The result of listing the restored instances of all hosts. */
export type InstanceListing = z.infer<typeof instanceListingSchema>

/** A database on a named server. */
export interface ServerDestination {
  name: string
  database: string
  /** True if it is the source's own database, so that the restore is a restore in place and not a copy. */
  isSource: boolean
  /** The path of an SQL file that runs in a copy before it gets its name. */
  script?: string
}
