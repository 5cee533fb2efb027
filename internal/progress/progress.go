// Package progress draws progress bars on terminals.
package progress

import (
	"io"
	"os"
	"time"

	"github.com/schollz/progressbar/v3"
	"golang.org/x/term"

	"github.com/zue-log/zue/internal/program"
)

// interval is how often a progress bar is redrawn.
const interval = 100 * time.Millisecond

// IsTerminal reports whether a reader or a writer is a terminal.
func IsTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}

// Start draws a progress bar on w until stop is called, if w is a terminal. size is the total amount of work, or -1 if
// it is unknown. unit names what is counted, such as "records"; "" means bytes. A background goroutine polls countDone
// for the amount that is finished.
func Start(w io.Writer, label, unit string, size int64, countDone func() int64) (stop func()) {
	if !IsTerminal(w) {
		return func() {}
	}
	return draw(w, label, unit, size, countDone)
}

// draw shows a progress bar on w until stop is called, even if w is not a terminal. It polls countDone for the progress
// towards size, which is -1 if the total is unknown. An empty unit means bytes.
func draw(w io.Writer, label, unit string, size int64, countDone func() int64) (stop func()) {
	options := []progressbar.Option{
		progressbar.OptionSetWriter(w),
		progressbar.OptionSetDescription(label),
		progressbar.OptionClearOnFinish(),
		progressbar.OptionSetWidth(30),
		// 0, because otherwise the bar starts a goroutine that cannot be waited for.
		progressbar.OptionSetSpinnerChangeInterval(0),
	}
	if unit == "" {
		options = append(options, progressbar.OptionShowBytes(true), progressbar.OptionShowTotalBytes(true),
			progressbar.OptionUseIECUnits(true))
	} else {
		options = append(options, progressbar.OptionShowCount(), progressbar.OptionShowIts(),
			progressbar.OptionSetItsString(unit))
	}
	// Errors of the bar are ignored, because the work can continue without it.
	bar := progressbar.NewOptions64(size, options...)
	// Start measuring the rate, but draw nothing yet: the first rate needs some time.
	bar.StartWithoutRender()
	stopDrawing := program.Repeat(interval, func() {
		n := countDone()
		if size >= 0 {
			n = min(n, size) // a file may have grown
		}
		if n > 0 {
			_ = bar.Set64(n)
		}
	})
	return func() {
		stopDrawing()
		_ = bar.Clear()
	}
}
