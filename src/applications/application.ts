/** Controls dependent applications around a restore in place: stops and restarts them, and rebuilds their projections. */
import type { ApplicationConfig } from '../config/schema/applications.ts'
import { commandApplication } from './command.ts'
import { kubernetesApplication } from './kubernetes.ts'
import { systemdApplication } from './systemd.ts'

/** The state of an application before it was stopped. It must be JSON-serializable, because it is stored in the workflow history. */
export interface ApplicationState {
  running: boolean
  replicas?: number
}

/** Controls one dependent application. Every method is idempotent. */
export interface Application {
  inspect(signal: AbortSignal): Promise<ApplicationState>
  /** Resolves when the application has stopped completely. */
  stop(signal: AbortSignal): Promise<void>
  /** Restores the state that `inspect` returned. An application that was not running is not started. */
  start(state: ApplicationState, signal: AbortSignal): Promise<void>
}

/** Returns the controller for an entry of `applications` in holdfast.yaml. */
export function openApplication(config: ApplicationConfig): Application {
  switch (config.type) {
    case 'kubernetes':
      return kubernetesApplication(config)
    case 'systemd':
      return systemdApplication(config)
    case 'command':
      return commandApplication(config)
  }
}
