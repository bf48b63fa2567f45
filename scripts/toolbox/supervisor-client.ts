/** The supervisor's protocol and client. It has few imports, because fencing waits for its start-up. */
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
 * Sends a command to the supervisor of `dir`, and resolves once it has been completed or refused. Rejects if the supervisor does not reply.
 */
export function sendSupervisorCommand(dir: string, verb: SupervisorVerb): Promise<SupervisorReply> {
  return new Promise((resolve, reject) => {
    let text = ''
    const socket = connect(controlSocketPath(dir), () => socket.write(`${verb}\n`))
    socket.setEncoding('utf8')
    socket.on('data', (chunk: string) => {
      text += chunk
    })
    socket.on('error', (error) => reject(new Error(`no supervisor answers in ${dir}: ${error.message}`)))
    socket.on('close', () =>
      text === '' ? reject(new Error(`the supervisor in ${dir} ended without an answer`)) : resolve(JSON.parse(text) as SupervisorReply),
    )
  })
}
