//go:build console

// Package page tests the console of zue-server in Chromium.
package page

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	cdpbrowser "github.com/chromedp/cdproto/browser"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) {
	harness.UseEmptyDisk()
	m.Run()
}

var screenshots = flag.String("screenshots", "", "directory for screenshots")

// browser is a tab of Chromium. Its methods wait until the page is ready for them, and fail the test if it never is.
type browser struct {
	t    *testing.T
	ctx  context.Context
	base string
}

// newBrowser starts Chromium in the zone UTC+5:30, and logs in at an address. Exceptions and violations of the CSP fail
// the test.
func newBrowser(t *testing.T, address, user string) *browser {
	t.Helper()
	path, err := exec.LookPath("chromium")
	if err != nil {
		harness.Missing(t, "chromium is not installed")
	}
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path), chromedp.NoSandbox,
		chromedp.Env("TZ=Asia/Kolkata"))
	ctx, stopBrowser := chromedp.NewExecAllocator(context.Background(), options...)
	ctx, closeTab := chromedp.NewContext(ctx)
	messages := chromedp.Console(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for m, err := range messages {
			if err == nil && (m.IsException() || m.Type == "error" && m.Source != "network") {
				t.Errorf("the browser reports: %s", m)
			}
		}
	}()
	t.Cleanup(func() {
		closeTab()
		stopBrowser()
		<-ended
	})
	ctx, cancel := context.WithTimeout(ctx, 10*harness.Timeout)
	t.Cleanup(cancel)

	b := &browser{t: t, ctx: ctx, base: "http://" + address + "/"}
	b.do(chromedp.EmulateViewport(1400, 900), chromedp.Navigate(b.base))
	if user != "" {
		b.logIn(user, password)
		b.see("#user", user)
	}
	return b
}

func (b *browser) do(actions ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	require.NoError(b.t, chromedp.Do(b.ctx, actions...))
}

// script returns JavaScript in which each %s is replaced by an argument as JSON.
func script(format string, args ...any) string {
	quoted := make([]any, len(args))
	for i, arg := range args {
		quoted[i], _ = json.Marshal(arg) // strings and numbers cannot fail
	}
	return fmt.Sprintf(format, quoted...)
}

func evaluate[T any](b *browser, format string, args ...any) T {
	b.t.Helper()
	result, err := chromedp.Run(b.ctx, chromedp.Evaluate[T](script(format, args...), chromedp.EvalAwaitPromise))
	require.NoError(b.t, err)
	return result
}

// until waits until a script returns true.
func (b *browser) until(format string, args ...any) {
	b.t.Helper()
	harness.Eventually(b.t, script(format, args...), func() error {
		// A script fails if a login replaces the page while it runs.
		const describe = ` ? "" : location.hash + "\n" + document.body.innerText.slice(-3000)`
		page, err := chromedp.Run(b.ctx, chromedp.Evaluate[string](script("("+format+")", args...)+describe))
		if page == "" {
			return err
		}
		return fmt.Errorf("the page has: %s", page)
	})
}

// open loads the console again, at the part of an address after "#/".
func (b *browser) open(address string) {
	b.t.Helper()
	b.do(chromedp.Navigate("about:blank"), chromedp.Navigate(b.base+"#/"+address))
}

func (b *browser) reload() {
	b.t.Helper()
	b.do(chromedp.Reload())
}

func (b *browser) back() {
	b.t.Helper()
	evaluate[bool](b, `new Promise((resolve) => { addEventListener("hashchange", () => resolve(true)); history.back() })`)
}

// visible is a script for the visible elements that match a selector.
const visible = `[...document.querySelectorAll(%s)].filter((e) => e.checkVisibility())`

// see waits until a visible element has all texts. A tab separates the cells of a table.
func (b *browser) see(selector string, texts ...string) {
	b.t.Helper()
	b.until(visible+`.some((e) => %s.every((text) => e.innerText.includes(text)))`, selector, append(texts, ""))
}

// seeNo waits until no visible element matches a selector.
func (b *browser) seeNo(selector string) {
	b.t.Helper()
	b.until(visible+`.length === 0`, selector)
}

// seeColumn waits until the cells of a column of the page's table begin with the given texts, in this order.
func (b *browser) seeColumn(title string, texts ...string) {
	b.t.Helper()
	b.until(visible+`.slice(0, %s).map((e) => e.innerText).join() === %s`, cells(title), len(texts),
		strings.Join(texts, ","))
}

func cells(title string) string { return fmt.Sprintf("main td[data-label=%q]", title) }

// control is a script for the enabled link or button with a label. A dialog hides all others.
const control = `[...(document.querySelector("dialog[open]") ?? document).querySelectorAll("a[href], button:enabled")]
	.find((e) => e.checkVisibility() && !e.closest("[aria-busy]") && (e.ariaLabel ?? e.textContent) === %s)`

func (b *browser) click(label string) {
	b.t.Helper()
	b.until(`((e) => (e?.focus(), e?.click(), e))(`+control+`)`, label)
}

// fill replaces the text of a field.
func (b *browser) fill(selector, text string) {
	b.t.Helper()
	b.until(`((e) => (e?.focus(), e?.select(), e))(`+visible+`[0])`, selector)
	_, err := chromedp.Call(b.ctx, input.InsertText, input.InsertTextParams{Text: text})
	require.NoError(b.t, err)
}

// choose sets the value of a list of options, or of a field for a time.
func (b *browser) choose(selector, value string) {
	b.t.Helper()
	b.until(visible+`.some((e) => {
		e.value = %s;
		return ["input", "change"].every((type) => e.dispatchEvent(new Event(type, { bubbles: true })));
	})`, selector, value)
}

// press types keys. chromedp.KeyEvent would send each character as a further event, which the page cannot prevent.
func (b *browser) press(keys string) {
	b.t.Helper()
	for _, key := range keys {
		events := kb.Encode(key)
		down, up := *events[0], *events[len(events)-1]
		down.Text = kb.Keys[key].Text
		for _, event := range []input.DispatchKeyEventParams{down, up} {
			_, err := chromedp.Call(b.ctx, input.DispatchKeyEvent, event)
			require.NoError(b.t, err)
		}
	}
}

// activate presses Tab until a link or a button has the focus, and then Enter.
func (b *browser) activate(label string) {
	b.t.Helper()
	b.until(control, label)
	for range 200 {
		if evaluate[bool](b, `document.activeElement === `+control, label) {
			b.press(kb.Enter)
			return
		}
		b.press(kb.Tab)
	}
	b.t.Fatalf("Tab does not reach %q", label)
}

// download clicks the first button Download, and returns the file that it saves under a name.
func (b *browser) download(name string) (data []byte) {
	b.t.Helper()
	dir := b.t.TempDir()
	_, err := chromedp.CallBrowser(b.ctx, cdpbrowser.SetDownloadBehavior,
		cdpbrowser.SetDownloadBehaviorParams{Behavior: "allow", DownloadPath: dir})
	require.NoError(b.t, err)
	b.click("Download")
	harness.Eventually(b.t, "the download", func() error {
		data, err = os.ReadFile(filepath.Join(dir, name))
		if err == nil && len(data) == 0 {
			return io.EOF // the browser reserves the name with an empty file
		}
		return err
	})
	return data
}

// checkLayout fails if the page is too wide for a desktop or a phone. With -screenshots, it saves the page in both
// colour schemes.
func (b *browser) checkLayout(name string) {
	b.t.Helper()
	for _, width := range []int64{400, 1400} {
		b.do(chromedp.EmulateViewport(width, 900))
		wide := evaluate[[]string](b, visible+`.filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.tagName)`,
			"html, section, dialog, .scroll")
		require.Empty(b.t, wide, "%s is too wide at %d pixels", name, width)
		if *screenshots == "" {
			continue
		}
		for _, scheme := range []string{"dark", "light"} {
			b.setColorScheme(scheme)
			png, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
			require.NoError(b.t, err)
			require.NoError(b.t,
				os.WriteFile(filepath.Join(*screenshots, fmt.Sprintf("%s-%d-%s.png", name, width, scheme)), png, 0o666))
		}
	}
}

func (b *browser) setColorScheme(scheme string) {
	b.t.Helper()
	features := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}}
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: features})
	require.NoError(b.t, err)
}
