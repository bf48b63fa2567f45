/**
 * A PostgreSQL supervisor for machines without systemd.
 *
 * `node supervisor.ts run <dir>` runs it in the foreground, and `node supervisor.ts <start|stop|mask|unmask|status>
 * <dir>` sends it a command. Keep the imports few: a failover runs this file to stop the old primary, so its start-up
 * time adds to the outage.
 */
import { sendSupervisorCommand, SUPERVISOR_VERBS, type SupervisorVerb } from './supervisor-client.ts'

async function main([verb, dir]: string[]): Promise<number> {
  if (!dir || !(verb === 'run' || SUPERVISOR_VERBS.includes(verb as SupervisorVerb))) {
    process.stderr.write(`usage: supervisor.ts <run|${SUPERVISOR_VERBS.join('|')}> <dir>\n`)
    return 2
  }
  if (verb === 'run') return (await import('./supervisor-server.ts')).runSupervisor(dir)
  const reply = await sendSupervisorCommand(dir, verb as SupervisorVerb).catch((error: Error) => ({
    exitCode: 3,
    message: error.message,
  }))
  const stream = reply.exitCode === 0 ? process.stdout : process.stderr
  stream.write(`${reply.message}\n`)
  return reply.exitCode
}

if (import.meta.main)
  void main(process.argv.slice(2)).then((code) => {
    process.exitCode = code
  })
