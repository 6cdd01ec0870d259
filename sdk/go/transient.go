package trypact

import (
	"context"
	"errors"
	"io"
	"net"
	"net/url"
	"os"
	"reflect"
	"regexp"
	"slices"
)

// Connection, read-only server, deadlock or serialization, resources, lock, timeout or shutdown.
var transientState = regexp.MustCompile(`^(08|25006|40|53|55P03|57)`)

// The same for MySQL, which has the SQLSTATE HY000 for many of them.
var transientNumbers = []uint64{1020, 1040, 1047, 1053, 1205, 1213, 1290, 1317, 1792, 1836, 3572}

// gRPC's DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED and UNAVAILABLE.
var transientStatuses = []uint64{4, 8, 14}

// isTransient reports whether an outage, a deadlock or a timeout has caused an error. Such an error
// is not reported as the handler's, because the coordinator gives a Try up after a few of those.
func isTransient(err error) bool {
	if os.IsTimeout(err) || err == context.Canceled || err == io.ErrUnexpectedEOF {
		return true
	}
	switch cause := err.(type) {
	case *net.OpError, *net.DNSError:
		return true
	case *url.Error:
		// EOF means a dropped connection only in a request.
		return errors.Is(cause, io.EOF) || isTransient(cause.Err)
	case interface{ SQLState() string }:
		return transientState.MatchString(cause.SQLState())
	case interface{ Unwrap() error }:
		return isTransient(cause.Unwrap())
	case interface{ Unwrap() []error }:
		return slices.ContainsFunc(cause.Unwrap(), isTransient)
	}
	if code := callGetter(callGetter(reflect.ValueOf(err), "GRPCStatus"), "Code"); code.CanUint() {
		return slices.Contains(transientStatuses, code.Uint())
	}
	return hasNumber(err, transientNumbers...)
}

func isLockTimeout(err error) bool {
	switch cause := err.(type) {
	case interface{ SQLState() string }:
		return cause.SQLState() == "55P03"
	case interface{ Unwrap() error }:
		return isLockTimeout(cause.Unwrap())
	case interface{ Unwrap() []error }:
		return slices.ContainsFunc(cause.Unwrap(), isLockTimeout)
	}
	return hasNumber(err, 1205, 3572)
}

// hasNumber uses reflection, because MySQLError has no method for its number, and this package
// imports no driver.
func hasNumber(err error, numbers ...uint64) bool {
	value := reflect.Indirect(reflect.ValueOf(err))
	if value.Kind() != reflect.Struct {
		return false
	}
	number := value.FieldByName("Number")
	return number.CanUint() && slices.Contains(numbers, number.Uint())
}

// callGetter calls a method of a type that this package does not import. It returns the zero Value
// if there is no such method.
func callGetter(value reflect.Value, name string) reflect.Value {
	if value.IsValid() {
		method := value.MethodByName(name)
		if method.IsValid() && method.Type().NumIn() == 0 && method.Type().NumOut() == 1 {
			return method.Call(nil)[0]
		}
	}
	return reflect.Value{}
}
