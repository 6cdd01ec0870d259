package trypact

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"runtime"
	"runtime/debug"
	"strings"
)

// The coordinator keeps no more than this, and rejects a very large answer.
const messageCharactersMax = 1024

// exceptionDetails describes a failed call for operators.
type exceptionDetails struct {
	File     string `json:"file"`
	Line     int    `json:"line"`
	Function string `json:"function"`
	Message  string `json:"message"`
	Host     string `json:"host"`
}

// panicked is a type, so that the coordinator shows panics as a cause of their own.
type panicked struct {
	message string
	stack   string
	place   runtime.Frame
}

func (p panicked) Error() string { return "panic: " + p.message + "\n" + p.stack }

// recoverInto, if deferred, turns a panic into an error.
func recoverInto(err *error) {
	if value := recover(); value != nil {
		*err = panicked{fmt.Sprint(value), string(debug.Stack()), applicationFrame()}
	}
}

// detailsOf has a place only for a panic, because a returned error has no stack.
func detailsOf(err error) *exceptionDetails {
	cause, isPanic := errors.AsType[panicked](err)
	if !isPanic {
		cause.message = fmt.Sprint(err)
	}
	host, _ := os.Hostname()
	return &exceptionDetails{
		File:     cause.place.File,
		Line:     cause.place.Line,
		Function: cause.place.Function,
		Message:  fmt.Sprintf("%.*s", messageCharactersMax, cause.message),
		Host:     host,
	}
}

// applicationFrame returns the innermost frame of the main module within the current call, or the
// zero Frame. While a deferred function runs, the stack still has the frames of the panic.
func applicationFrame() runtime.Frame {
	library := reflect.TypeFor[panicked]().PkgPath() + "."
	prefixes := []string{"main."}
	if build, isKnown := debug.ReadBuildInfo(); isKnown {
		prefixes = append(prefixes, build.Main.Path+".", build.Main.Path+"/")
	}
	counters := make([]uintptr, 128)
	frames := runtime.CallersFrames(counters[:runtime.Callers(0, counters)])
	for hasMore := true; hasMore; {
		var frame runtime.Frame
		frame, hasMore = frames.Next()
		isOfLibrary := strings.HasPrefix(frame.Function, library)
		if isOfLibrary && strings.HasSuffix(frame.Function, ".ServeHTTP") {
			break // the remaining frames are the application's middleware
		}
		for _, prefix := range prefixes {
			if !isOfLibrary && strings.HasPrefix(frame.Function, prefix) {
				return frame
			}
		}
	}
	return runtime.Frame{}
}
