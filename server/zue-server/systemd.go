package main

import (
	"log/slog"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
)

// notifySystemd tells systemd that the server is ready. If the unit has a watchdog, it also reports at regular intervals
// that the server is alive, as long as alive returns nil. The returned function ends the reports, and tells systemd that
// the server is stopping. Without systemd, nothing happens.
func notifySystemd(logger *slog.Logger, alive func() error) (stopping func()) {
	notify := func(state string) {
		if _, err := daemon.SdNotify(false, state); err != nil {
			logger.Warn("cannot notify systemd", "state", state, "err", err)
		}
	}
	timeout, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		logger.Warn("cannot read the watchdog's timeout: systemd will restart the server if it expects reports", "err", err)
	}
	notify(daemon.SdNotifyReady)
	end := make(chan struct{})
	var reports sync.WaitGroup
	if timeout > 0 {
		reports.Go(func() {
			ticker := time.NewTicker(max(timeout/4, time.Millisecond)) // one late or failed check must not end the server
			defer ticker.Stop()
			for {
				if err := alive(); err != nil {
					logger.Warn("the server is not alive: systemd will restart it", "watchdog_timeout", timeout, "err", err)
				} else {
					notify(daemon.SdNotifyWatchdog)
				}
				select {
				case <-ticker.C:
				case <-end:
					return
				}
			}
		})
	}
	return func() {
		close(end)
		reports.Wait()
		notify(daemon.SdNotifyStopping)
	}
}
