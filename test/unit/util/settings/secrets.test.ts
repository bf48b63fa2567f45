import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { isLiteralSecret, resolveSecret } from '../../../../src/util/settings/secrets.ts'
import { parseConnection } from '../../../../src/postgres/connection/conninfo.ts'
import { redact } from '../../../../src/util/logging/redaction.ts'

const env = (name: string): string => `$\{env:${name}}`
const file = (path: string): string => `$\{file:${path}}`

let dir: string
beforeAll(() => {
  dir = mkdtempSync(join(tmpdir(), 'holdfast-secrets-'))
  writeFileSync(join(dir, 'dsn'), 'host=db password=of-the-file\n')
  writeFileSync(join(dir, 'empty'), '\n')
  process.env.HOLDFAST_TEST_SECRET = 'of-the-environment'
})
afterAll(() => {
  rmSync(dir, { recursive: true })
  delete process.env.HOLDFAST_TEST_SECRET
})

describe('a secret', () => {
  it('is read from the environment or a file, without the trailing newline', async () => {
    expect(await resolveSecret(env('HOLDFAST_TEST_SECRET'))).toBe('of-the-environment')
    expect(await resolveSecret(file(join(dir, 'dsn')))).toBe('host=db password=of-the-file')
  })

  it('may be embedded in a value, and a value without a reference is used literally', async () => {
    expect(await resolveSecret(`postgres://a:${env('HOLDFAST_TEST_SECRET')}@db/orders`)).toBe(
      'postgres://a:of-the-environment@db/orders',
    )
    expect(await resolveSecret('dbname=orders')).toBe('dbname=orders')
    expect([isLiteralSecret('dbname=orders'), isLiteralSecret(env('A')), isLiteralSecret(`x ${file('/a')}`)]).toEqual([
      true,
      false,
      false,
    ])
  })

  it.each([
    ['an unset variable', env('HOLDFAST_NOT_SET'), 'no such environment variable'],
    ['a file that is not there', file('/nowhere/secret'), 'no such file'],
    ['a reference without its end', '$' + '{env:NAME', 'closing brace'],
  ])('that cannot be resolved is reported by its reference: %s', async (_, ref, why) => {
    await expect(resolveSecret(ref)).rejects.toMatchObject({
      code: 'SECRET_MISSING',
      object: ref,
      message: expect.stringContaining(why),
    })
  })

  it.each([
    ['password=a${hunter2}', 'not a reference'],
    ['password=a${vault:hunter2}', 'not a reference'],
    ['password=a${hunter2', 'closing brace'],
    ['user=${env:NAME password=hunter2', 'closing brace'],
    ['user=${env:NAME password=hunter2 host=${env:HOST}', 'closing brace'],
  ])('with a malformed reference is refused without its literal password: %s', async (ref, why) => {
    const failure = await resolveSecret(ref).catch((error: Error) => error)
    expect(failure).toMatchObject({ code: 'SECRET_MISSING', message: expect.stringContaining(why) })
    expect(JSON.stringify([failure, String(failure)])).not.toContain('hunter2')
  })

  it.each(["a' hunter='b", "it's hunter=b", 'a@hunter2/b', '12/hunter2', "50% a\\' b'"])(
    'that is the password %s stays one value of its connection',
    async (password) => {
      writeFileSync(join(dir, 'password'), password)
      const ref = file(join(dir, 'password'))
      const forms = [`password=${ref} host=db`, `password='${ref}' host=db`, `postgres://:${ref}@db`]
      for (const form of forms) expect(parseConnection(await resolveSecret(form))).toEqual({ host: 'db', password })
    },
  )

  it.each([
    ["password='REF'", "it\\'s a\\\\b", "it's a\\b"],
    ['password=REF', "'a b'", 'a b'],
    ['postgres://:REF@', 'a%2Fb', 'a/b'],
  ])('that is escaped already is not escaped again: %s', async (form, written, password) => {
    writeFileSync(join(dir, 'password'), written)
    const connection = await resolveSecret(form.replace('REF', file(join(dir, 'password'))))
    expect(parseConnection(connection)).toEqual({ password })
  })

  it('that is empty or unreadable causes SECRET_MISSING, and the error contains no other secret', async () => {
    await expect(resolveSecret(file(join(dir, 'empty')))).rejects.toMatchObject({
      code: 'SECRET_MISSING',
      message: expect.stringContaining('empty'),
    })
    await expect(resolveSecret(file(dir))).rejects.toMatchObject({
      code: 'SECRET_MISSING',
      message: expect.stringContaining('EISDIR'),
    })
    chmodSync(join(dir, 'dsn'), 0o600)
    const failure = await resolveSecret(`${env('HOLDFAST_TEST_SECRET')} ${env('HOLDFAST_NOT_SET')}`).catch(
      (error: Error) => error,
    )
    expect(JSON.stringify([failure, String(failure)])).not.toContain('of-the-environment')
  })

  it('is redacted from logs once it is resolved', async () => {
    process.env.HOLDFAST_TEST_OTHER = 'resolved a moment ago'
    expect(redact('resolved a moment ago')).toBe('resolved a moment ago')
    await resolveSecret(env('HOLDFAST_TEST_OTHER'))
    expect(redact('it was resolved a moment ago.')).toBe('it was [hidden].')
    await resolveSecret('dbname=orders password=written-down')
    expect(redact('with written-down')).toBe('with [hidden]')
    delete process.env.HOLDFAST_TEST_OTHER
  })
})
