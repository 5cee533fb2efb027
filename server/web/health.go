package web

import (
	"fmt"
	"net/http"
)

// Health says whether a server works.
type Health struct {
	// Live has the checks that fail if only a restart can help. Ready has the checks that fail while clients should use another
	// node.
	Live, Ready []Check
}

// Check is the result of a check.
type Check struct {
	Name string
	Err  error // nil: passed
}

func (s *Server) livez(w http.ResponseWriter, r *http.Request) { answerChecks(w, r, s.o.Health().Live) }

func (s *Server) readyz(w http.ResponseWriter, r *http.Request) {
	h := s.o.Health()
	answerChecks(w, r, append(h.Live, h.Ready...))
}

// answerChecks answers 200, or 503 if a check has failed. With ?verbose, and after a failure, it lists the checks.
func answerChecks(w http.ResponseWriter, r *http.Request, checks []Check) {
	text, code, last := "", http.StatusOK, "ok\n"
	for _, c := range checks {
		if c.Err != nil {
			code, last = http.StatusServiceUnavailable, "failed\n"
			text += fmt.Sprintf("[-] %s: %v\n", c.Name, c.Err)
		} else {
			text += fmt.Sprintf("[+] %s: ok\n", c.Name)
		}
	}
	if code == http.StatusOK && !r.URL.Query().Has("verbose") {
		text = ""
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(code)
	_, _ = w.Write([]byte(text + last)) // fails only if the client has gone
}
