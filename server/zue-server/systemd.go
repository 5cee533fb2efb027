package main

import (
	"log/slog"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/zue-log/zue/internal/program"
)

// notifySystemd tells systemd that the server is ready. If the unit has a watchdog, it also reports at regular
// intervals that the server is alive, as long as alive returns nil. The returned function ends the reports, and tells
// systemd that the server is stopping. Without systemd, nothing happens.
func notifySystemd(logger *slog.Logger, alive func() error) (stopping func()) {
	notify := func(state string) {
		if _, err := daemon.SdNotify(false, state); err != nil {
			logger.Warn("cannot notify systemd", "state", state, "err", err)
		}
	}
	timeout, err := daemon.SdWatchdogEnabled(false)
	if err != nil {
		logger.Warn("cannot read the watchdog's timeout: systemd will restart the server if it expects reports",
			"err", err)
	}
	notify(daemon.SdNotifyReady)
	stopReports := func() {}
	if timeout > 0 {
		// Report four times per timeout, so that one late or failed check does not make systemd kill the server.
		stopReports = program.Repeat(max(timeout/4, time.Millisecond), func() {
			if err := alive(); err != nil {
				logger.Warn("the server is not alive: systemd will restart it", "watchdog_timeout", timeout, "err", err)
			} else {
				notify(daemon.SdNotifyWatchdog)
			}
		})
	}
	return func() {
		stopReports()
		notify(daemon.SdNotifyStopping)
	}
}
