/** Tryton, an ERP system, with its modules for parties and countries. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { type Application, DATABASE, runProgram, runPython } from '../application.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '8.2.5'
/** The address and the role come from libpq's variables. */
const ENVIRONMENT = { TRYTOND_DATABASE__URI: 'postgresql://' }

const ADD_PARTIES = `
from trytond.pool import Pool
from trytond.transaction import Transaction
pool = Pool('${DATABASE}')
pool.init()
with Transaction().start('${DATABASE}', 0, _lock_tables=['ir_sequence']):
    Party = pool.get('party.party')
    Party.create([{'name': f'Customer {number}'} for number in range(50)])`

const CHECK = `${ADD_PARTIES}
    assert len({party.code for party in Party.search([('name', 'like', 'Customer%')])}) == 150`

export const tryton: Application = {
  name: 'tryton',
  title: `Tryton ${VERSION}`,
  install: fromPyPI(
    `trytond==${VERSION}`,
    'trytond-party==8.2.3',
    'trytond-country==8.2.0',
    'psycopg[binary,pool]==3.3.11',
  ),
  async create(deployment) {
    const args = ['-d', DATABASE, '-u', 'party', '--activate-dependencies', '--email', 'admin@example.com']
    await writeFile(join(deployment.dir, 'password'), 'only-for-tests')
    await runProgram(deployment, ['trytond-admin', ...args], { ...ENVIRONMENT, TRYTONPASSFILE: 'password' })
    await runPython(deployment, ADD_PARTIES, ENVIRONMENT)
  },
  change: (deployment) => runPython(deployment, ADD_PARTIES, ENVIRONMENT),
  check: {
    description: 'loads its modules; adds and searches parties',
    run: (deployment) => runPython(deployment, CHECK, ENVIRONMENT),
  },
}
