/** pg-boss, a job queue with partitioned tables. */
import { type Application, type Deployment, runNode } from '../application.ts'
import { fromNpm } from '../install.ts'

const VERSION = '12.40.0'

const SEND = "for (let number = 0; number < 100; number++) await boss.send('mail', { number })"

const CHECK = `
const jobs = await boss.fetch('mail', { batchSize: 1000 })
assert.equal(jobs.length, 200)
await boss.complete('mail', jobs[0].id)
assert.equal((await boss.getJobById('mail', jobs[0].id)).state, 'completed')
await boss.createQueue('reports', { partition: true })`

/** Runs a script with a started `boss`. Without `migrate`, the start fails unless the schema is current. */
function runWithBoss(deployment: Deployment, script: string, { migrate = false } = {}): Promise<string> {
  const start = `import { PgBoss } from 'pg-boss'
const boss = new PgBoss({ connectionString: process.env.DATABASE_URL, migrate: ${migrate}, supervise: false, schedule: false })
await boss.start()`
  return runNode(deployment, `${start}\n${script}\nawait boss.stop()`)
}

export const pgBoss: Application = {
  name: 'pg-boss',
  title: `pg-boss ${VERSION}`,
  install: fromNpm(`pg-boss@${VERSION}`),
  create: (deployment) =>
    runWithBoss(deployment, `await boss.createQueue('mail', { partition: true })\n${SEND}`, { migrate: true }),
  change: (deployment) => runWithBoss(deployment, SEND),
  check: {
    description: 'schema version; completes a job and adds a queue',
    run: (deployment) => runWithBoss(deployment, CHECK),
  },
}
