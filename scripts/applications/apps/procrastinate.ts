/** Procrastinate, a job queue whose logic is in functions and triggers. */
import { type Application, runPython } from '../application.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '3.10.0'

const APP = `
import procrastinate
app = procrastinate.App(connector=procrastinate.PsycopgConnector())
done = []
@app.task(name='mail')
def mail(number):
    done.append(number)`

const CREATE_SCHEMA = `
with app.open():
    app.schema_manager.apply_schema()`

const DEFER = `
with app.open():
    for number in range(50):
        mail.defer(number=number)`

const CHECK = `${APP}${DEFER}
app.run_worker(wait=False)
assert len(done) == 150, len(done)`

export const procrastinate: Application = {
  name: 'procrastinate',
  title: `Procrastinate ${VERSION}`,
  install: fromPyPI(`procrastinate==${VERSION}`, 'psycopg[binary]==3.3.11'),
  create: (deployment) => runPython(deployment, APP + CREATE_SCHEMA + DEFER),
  change: (deployment) => runPython(deployment, APP + DEFER),
  check: { description: 'adds jobs, and runs all waiting jobs', run: (deployment) => runPython(deployment, CHECK) },
}
