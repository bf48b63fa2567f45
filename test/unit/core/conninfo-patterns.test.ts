/** Tests the code that edits connection strings, or hides their passwords, without parsing them completely. */
import { expect, it } from 'vitest'
import { formatPsql } from '../../../src/failover/runbook/shell.ts'
import { appendDatabase, parseConnection, replaceServers } from '../../../src/postgres/connection/conninfo.ts'
import { hideSecret, redact } from '../../../src/util/logging/redaction.ts'

it.each([
  ['password=escaped\\ space-1 user=a', 'escaped space-1'],
  ['password=replaced-2 password=effective-2', 'effective-2'],
  ['postgres://db/shop?password=in%2Fquery-3&user=a', 'in/query-3'],
  ['postgres://a:plain space-4@db', 'plain space-4'],
  ['redis://a:before-5@after-5@cache', 'before-5@after-5'],
])('redacts the whole password of %s', (connection, password) => {
  hideSecret(connection)
  expect(redact(`with ${password}`)).toBe('with [hidden]')
})

it.each(['host=a password=b\\ hunter2', 'postgres://u:hunter2:@a/db'])(
  'keeps the password of %s out of a runbook',
  (connection) => {
    expect(formatPsql(connection, 'pool', 'x')).not.toContain('hunter2')
  },
)

it.each([
  ['postgres://old/shop?application_name=a@b', 'postgres://new:6432/shop?application_name=a@b'],
  ['postgres://u@/shop?host=old&sslmode=require&port=1', 'postgres://u@new:6432/shop?sslmode=require'],
  ['postgres://u:${file:/a@b}@${file:/host}/shop', 'postgres://u:${file:/a@b}@new:6432/shop'],
  ['host=old password=a\\ port=1 user=${file:/a b}', 'host=new port=6432 password=a\\ port=1 user=${file:/a b}'],
])('replaces only the servers of %s', (connection, expected) => {
  expect(replaceServers(connection, [{ host: 'new', port: '6432' }])).toBe(expected)
})

it.each([
  ['${env:DSN}', 'postgres://u@old:1?hostaddr=10.0.0.1'],
  ['${env:DSN}', 'host=old hostaddr=10.0.0.1 port=1 user=u'],
  ['user=u ${env:DSN}', 'host=old port=1'],
])('overrides the servers in %s, which is %s', (connection, secret) => {
  const edited = replaceServers(replaceServers(connection, [{ host: 'first' }]), [{ host: 'new', port: '6432' }])
  expect(edited).not.toContain('first')
  const resolved = appendDatabase(edited, 'shop').replace('${env:DSN}', secret)
  expect(parseConnection(resolved)).toEqual({ user: 'u', host: 'new', port: '6432', dbname: 'shop' })
})
