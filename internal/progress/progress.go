// Package progress shows on a terminal how many bytes a command has processed, how fast, and how much time is left.
package progress

import (
	"io"
	"os"
	"time"

	"github.com/schollz/progressbar/v3"
	"golang.org/x/term"
)

// step is the number of bytes after which a bar is updated. An update for each entry would slow down the command.
const step = 1 << 20

// Bar is a progress bar. The zero Bar draws nothing. It is not safe for concurrent use. Errors of the terminal are ignored,
// because the command can go on without the bar.
type Bar struct {
	bar         *progressbar.ProgressBar
	done, shown int64
}

// Start begins to draw the text what and a bar for about total bytes, if w is a terminal.
func (b *Bar) Start(w io.Writer, what string, total int64) {
	if f, ok := w.(*os.File); !ok || !term.IsTerminal(int(f.Fd())) || total <= 0 {
		return
	}
	*b = Bar{bar: progressbar.NewOptions64(total,
		progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(what), progressbar.OptionSetWidth(30),
		progressbar.OptionShowBytes(true), progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())}
	b.bar.StartWithoutRender()
}

// Add advances the bar.
func (b *Bar) Add(bytes int) {
	if b.done += int64(bytes); b.bar != nil && b.done-b.shown >= step {
		b.shown = b.done
		_ = b.bar.Set64(min(b.done, b.bar.GetMax64()))
	}
}

// Stop removes the bar from the terminal. Start may be called again.
func (b *Bar) Stop() {
	if b.bar != nil {
		_ = b.bar.Clear()
		b.bar = nil
	}
}
