import { expect, it } from 'vitest'
import type { Config } from '../../../../src/config/schema.ts'
import { renderUnit, type ServiceDefinition } from '../../../../src/cli/systemd/unit-file.ts'

function render(config: object, settings: Partial<ServiceDefinition> = {}): string[] {
  const access = {
    tokensFile: '/etc/holdfast/tokens.json',
    sessionsDir: '/etc/holdfast/sessions',
    restoreDirs: [] as string[],
  }
  return renderUnit({
    command: 'up',
    args: [],
    executable: '/opt/holdfast',
    configFile: '/etc/holdfast/holdfast.yaml',
    config: { access, repositories: {}, sources: {}, ...config } as Config,
    stateDir: '/etc/holdfast/state',
    user: 'ana',
    hasHostRole: false,
    environment: {},
    ...settings,
  }).split('\n')
}

it('makes the system directories writable that have the configuration, a repository or a source', () => {
  const repositories = {
    hot: { type: 'folder', path: '/usr/local/backups' },
    other: { type: 'folder', path: '/usrdata/backups' },
  }
  const sources = {
    site: { root: '/usr/share/nginx/html' },
    app: { path: '/srv/app.db', scratchDir: '/usr/local/scratch' },
  }
  expect(render({ repositories, sources }).filter((line) => line.startsWith('ReadWritePaths'))).toEqual(
    ['/etc/holdfast', '/usr/local/backups', '/usr/share/nginx', '/usr/local/scratch'].map(
      (dir) => `ReadWritePaths=-${dir}`,
    ),
  )
})

it('leaves out the hardening only if the service needs sudo, or manages a host as root', () => {
  expect(render({}, { user: 'root' })).toContain('NoNewPrivileges=yes')
  expect(render({}, { hasHostRole: true })).toContain('NoNewPrivileges=yes')
  expect(render({}, { user: 'root', hasHostRole: true })).not.toContain('NoNewPrivileges=yes')
  expect(render({ applications: { api: { stop: ['/usr/bin/sudo', 'stop-api'] } } })).not.toContain(
    'NoNewPrivileges=yes',
  )
})

it('allows namespaces and mounts only for services that have a worker', () => {
  const listRights = (command: ServiceDefinition['command']) =>
    render({}, { command }).filter((line) => /Namespaces|@mount/.test(line))
  expect(listRights('worker')).toEqual(['RestrictNamespaces=user mnt pid net ipc', 'SystemCallFilter=@mount'])
  expect(listRights('serve')).toEqual(['RestrictNamespaces=yes'])
})

it('escapes specifiers and variables, and refuses line breaks', () => {
  expect(render({}, { configFile: '/a b/50%/$x.yaml' })).toContain(
    'ExecStart=/opt/holdfast --config "/a b/50%%/$$x.yaml" up',
  )
  expect(() => render({}, { configFile: '/a\nb/holdfast.yaml' })).toThrow('line break')
})
