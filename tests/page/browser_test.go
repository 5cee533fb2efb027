//go:build console

// Package page tests the console of zue-server in Chromium.
package page

import (
	"cmp"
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
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

func TestMain(m *testing.M) {
	harness.UseEmptyDisk()
	os.Exit(harness.Main(m))
}

var screenshots = flag.String("screenshots", "", "directory for screenshots")

// browser is a tab of Chromium. Its methods wait until the page is ready for them, and fail the test if it never is.
type browser struct {
	t    *testing.T
	ctx  context.Context
	base string
	axe  string // the script of axe-core
}

// newBrowser starts Chromium in the zone UTC+5:30, and logs in at an address. Exceptions and violations of the CSP fail
// the test.
func newBrowser(t *testing.T, address, user string) *browser {
	t.Helper()
	path, err := exec.LookPath("chromium")
	if err != nil {
		harness.Missing(t, "chromium is not installed")
	}
	axe := readAxe(t)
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

	b := &browser{t: t, ctx: ctx, base: "http://" + address + "/", axe: axe}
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

// confirm types a name into the open confirmation, and clicks its button.
func (b *browser) confirm(name, label string) {
	b.t.Helper()
	b.fill("dialog [name=confirmation]", name)
	b.click(label)
}

// check clicks the checkboxes with the given values.
func (b *browser) check(values ...string) {
	b.t.Helper()
	for _, value := range values {
		b.until(visible+`.some((e) => e.value === %s && (e.click(), true))`, "[type=checkbox]", value)
	}
}

// seeButtons waits until the page offers exactly these buttons, so that it cannot pass before the page has loaded
// unless there are none.
func (b *browser) seeButtons(labels ...string) {
	b.t.Helper()
	b.until(visible+`.map((e) => e.ariaLabel ?? e.textContent).join() === %s`, "main button", strings.Join(labels, ","))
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

// chosenColumns selects a list of records with the user's own columns, which is the only table that may scroll.
const chosenColumns = ".topic-records .table:not(:has([data-label=Value]))"

// checkLayout fails if the page is too wide for a desktop or a phone, or if axe-core finds a serious fault in it. With
// -screenshots, it saves the page at both widths in both colour schemes.
func (b *browser) checkLayout(name string) {
	b.t.Helper()
	for _, screen := range []struct {
		width           int64
		scheme, another string
	}{{400, "dark", "light"}, {1400, "light", "dark"}} {
		b.do(chromedp.EmulateViewport(screen.width, 900))
		if *screenshots != "" {
			b.setColorScheme(screen.another)
			b.saveScreenshot(fmt.Sprintf("%s-%d-%s.png", name, screen.width, screen.another))
		}
		b.setColorScheme(screen.scheme)
		if *screenshots != "" {
			b.saveScreenshot(fmt.Sprintf("%s-%d-%s.png", name, screen.width, screen.scheme))
		}
		b.awaitFrames()
		wide := evaluate[[]string](b, visible+`.filter((e) => e.scrollWidth > e.clientWidth).map((e) => e.tagName)`,
			"html, section, dialog, .scroll, td[data-label=Time], .table:not("+chosenColumns+")")
		assert.Empty(b.t, wide, "%s is too wide at %d pixels", name, screen.width)
		assert.Empty(b.t, b.accessibilityFaults(), "%s at %d pixels, %s", name, screen.width, screen.scheme)
	}
}

// awaitFrames waits until the page has reacted to a new size or colour scheme.
func (b *browser) awaitFrames() {
	b.t.Helper()
	evaluate[bool](b, `new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(() => resolve(true))))`)
}

func (b *browser) saveScreenshot(name string) {
	b.t.Helper()
	b.awaitFrames()
	capture := chromedp.FullScreenshot(100)
	if evaluate[bool](b, `document.querySelector("dialog") !== null || document.body.offsetHeight > 2200`) {
		capture = chromedp.CaptureScreenshot()
	}
	png, err := chromedp.Run(b.ctx, capture)
	require.NoError(b.t, err)
	require.NoError(b.t, os.WriteFile(filepath.Join(*screenshots, name), png, 0o666))
}

// readAxe returns the script of axe-core, from where .ci/run installs it.
func readAxe(t *testing.T) string {
	t.Helper()
	cache := cmp.Or(os.Getenv("XDG_CACHE_HOME"), filepath.Join(os.Getenv("HOME"), ".cache"))
	axe, err := os.ReadFile(filepath.Join(cache, "zue-ci", "axe.min.js"))
	if err != nil {
		harness.Missing(t, "axe-core is not installed, which .ci/run console does: %v", err)
	}
	return string(axe)
}

// accessibilityFaults returns what axe-core rates as serious or critical in the current page.
func (b *browser) accessibilityFaults() []string {
	b.t.Helper()
	if !evaluate[bool](b, `"axe" in window`) {
		_, err := chromedp.Run(b.ctx, chromedp.Evaluate[bool](b.axe+"; true"))
		require.NoError(b.t, err)
	}
	// Without preload, axe-core does not fetch the style sheets, and needs them only for rules that do not apply here.
	return evaluate[[]string](b, `axe.run({ resultTypes: ["violations"], preload: false }).then(({ violations }) => violations
		.filter((v) => ["serious", "critical"].includes(v.impact))
		.map((v) => [v.id, v.nodes[0].html.slice(0, 200), v.nodes[0].failureSummary].join(" | ")))`)
}

func (b *browser) setColorScheme(scheme string) {
	b.t.Helper()
	features := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}}
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: features})
	require.NoError(b.t, err)
}
