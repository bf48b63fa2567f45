/**
 * Protocol and client of the PostgreSQL supervisor. Keep the imports few: a failover runs this client to stop the old
 * primary, so the client's start-up time adds to the outage.
 */
import { connect } from 'node:net'
import { join } from 'node:path'

export const SUPERVISOR_VERBS = ['start', 'stop', 'mask', 'unmask', 'status'] as const
export type SupervisorVerb = (typeof SUPERVISOR_VERBS)[number]
export interface SupervisorReply {
  exitCode: number
  message: string
}

export const controlSocketPath = (dir: string): string => join(dir, 'control.sock')

/**
 * Sends a command to the supervisor of `dir`, and resolves once it has been completed or refused. Rejects if the
 * supervisor does not reply.
 */
export function sendSupervisorCommand(dir: string, verb: SupervisorVerb): Promise<SupervisorReply> {
  return new Promise((resolve, reject) => {
    let text = ''
    const socket = connect(controlSocketPath(dir), () => socket.write(`${verb}\n`))
    socket.setEncoding('utf8')
    socket.on('data', (chunk: string) => {
      text += chunk
    })
    socket.on('error', (error) => reject(new Error(`Cannot reach the supervisor in ${dir}: ${error.message}`)))
    socket.on('close', () =>
      text === ''
        ? reject(new Error(`the supervisor in ${dir} closed the connection without a reply`))
        : resolve(JSON.parse(text) as SupervisorReply),
    )
  })
}
