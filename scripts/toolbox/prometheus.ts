/** Starts a local Prometheus and Alertmanager, to test Holdfast's metrics and alerts. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { stringify } from 'yaml'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface MonitoringServer extends Server {
  url: string
}

/** Starts Prometheus with this configuration. By default it scrapes and evaluates rules every second. */
export function startPrometheus(config: object): Promise<MonitoringServer> {
  const global = { scrape_interval: '1s', evaluation_interval: '1s' }
  return startMonitoringServer('prometheus', { global, ...config }, (file, dir, address) => [
    ...[`--config.file=${file}`, `--storage.tsdb.path=${join(dir, 'data')}`, `--web.listen-address=${address}`],
  ])
}

/** Starts an Alertmanager that posts each alert to `webhook` immediately. */
export function startAlertmanager(webhook: string): Promise<MonitoringServer> {
  const route = { receiver: 'webhook', group_by: ['...'], group_wait: '0s' }
  const config = { route, receivers: [{ name: 'webhook', webhook_configs: [{ url: webhook }] }] }
  return startMonitoringServer('prometheus-alertmanager', config, (file, dir, address) => [
    ...[`--config.file=${file}`, `--storage.path=${join(dir, 'data')}`, `--web.listen-address=${address}`],
    // An empty address disables clustering.
    '--cluster.listen-address=',
  ])
}

type ArgsBuilder = (configFile: string, dir: string, address: string) => string[]

async function startMonitoringServer(name: string, config: object, buildArgs: ArgsBuilder): Promise<MonitoringServer> {
  const program = findProgram(name)
  const address = `127.0.0.1:${await freePort()}`
  const { dir, remove } = await createServerDir(undefined, `holdfast-${name}-`)
  const configFile = join(dir, 'config.yaml')
  await writeFile(configFile, stringify(config))
  const url = `http://${address}`
  const isReady = () =>
    fetch(`${url}/-/ready`, { headers: { connection: 'close' } })
      .then(({ ok }) => ok)
      .catch(() => false)
  const command = { program, args: buildArgs(configFile, dir, address), cwd: dir }
  const server = await startServer({
    what: `${name} on ${address}`,
    command,
    logFile: join(dir, 'log'),
    isReady,
    cleanUp: remove,
  })
  return { url, ...server }
}
