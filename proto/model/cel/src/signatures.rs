//! The signatures of the functions that expressions may call. Any other function is rejected.

use std::collections::HashMap;
use std::sync::LazyLock;

/// Each line is `names : parameters : result`. A name that starts with a dot is a method, whose
/// receiver is the first parameter. In an operator's name, `_` stands for an operand. `|` separates
/// the types that a parameter accepts, and `dyn` is any type.
///
/// The result `same` is the type of the first argument, and `element` is its element type. `?same`
/// and `?element` are optionals of those, and `strings` is a list of strings.
const TABLE: &str = "\
!_ : bool : bool
_&&_ _||_ : bool bool : bool
-_ : int|double : same
_+_ _-_ _*_ _/_ _%_ : int int : int
_+_ _-_ _*_ _/_ _%_ : uint uint : uint
_+_ _-_ _*_ _/_ : double double : double
_+_ _-_ : duration duration : duration
_+_ _-_ : timestamp duration : timestamp
_+_ : duration timestamp : timestamp
_-_ : timestamp timestamp : duration
_+_ : string string : string
_+_ : bytes bytes : bytes
_+_ : list list : same
_<_ _<=_ _>_ _>=_ : int|uint|double int|uint|double : bool
_<_ _<=_ _>_ _>=_ : string string : bool
_<_ _<=_ _>_ _>=_ : bytes bytes : bool
_<_ _<=_ _>_ _>=_ : bool bool : bool
_<_ _<=_ _>_ _>=_ : duration duration : bool
_<_ _<=_ _>_ _>=_ : timestamp timestamp : bool
@in : dyn list|map : bool
_[_] : list int|uint : element
_[_] : map dyn : element
_[?_] : list|map dyn : ?element
_[_] _[?_] : optional_type dyn : optional_type
size .size : string|bytes|list|map : int
type : dyn : type
dyn : dyn : dyn
bool : bool|string : bool
bytes : bytes|string : bytes
int : int|uint|double|string|timestamp : int
uint : int|uint|double|string : uint
double : int|uint|double|string : double
string : bool|int|uint|double|string|bytes|timestamp|duration|net.IP|net.CIDR : string
duration : duration|string : duration
timestamp : timestamp|string|int : timestamp
.getFullYear .getMonth .getDate .getDayOfMonth .getDayOfWeek .getDayOfYear : timestamp : int
.getFullYear .getMonth .getDate .getDayOfMonth .getDayOfWeek .getDayOfYear : timestamp string : int
.getHours .getMinutes .getSeconds .getMilliseconds : timestamp|duration : int
.getHours .getMinutes .getSeconds .getMilliseconds : timestamp string : int
optional.none :  : optional_type
optional.of optional.ofNonZeroValue : dyn : ?same
optional.unwrap .unwrapOpt : list : list
.hasValue : optional_type : bool
.value : optional_type : element
.orValue : optional_type dyn : element
.or : optional_type optional_type : same
.contains .startsWith .endsWith .matches matches : string string : bool
.lowerAscii .upperAscii .trim strings.quote : string : same
.charAt .substring : string int : string
.substring : string int int : string
.indexOf .lastIndexOf : string string : int
.indexOf .lastIndexOf : string string int : int
.replace : string string string : string
.replace : string string string int : string
.split .findAll : string string : strings
.split .findAll : string string int : strings
.find : string string : string
.format : string list : string
.join : list : string
.join : list string : string
.isSorted : list : bool
.sum .min .max : list : element
.first .last : list : ?element
.indexOf .lastIndexOf : list dyn : int
.sort .distinct : list : same
.reverse : list|string : same
.slice : list int int : same
.flatten : list : list
.flatten : list int : list
lists.range : int : list
sets.contains sets.equivalent sets.intersects : list list : bool
isURL isIP isCIDR isQuantity ip.isCanonical : string : bool
url : string : kubernetes.URL
.getScheme .getHost .getHostname .getPort .getEscapedPath : kubernetes.URL : string
.getQuery : kubernetes.URL : dyn
ip : string : net.IP
.family : net.IP : int
.isUnspecified .isLoopback .isLinkLocalMulticast .isLinkLocalUnicast .isGlobalUnicast : net.IP : bool
cidr : string : net.CIDR
.containsIP : net.CIDR net.IP|string : bool
.containsCIDR : net.CIDR net.CIDR|string : bool
.ip : net.CIDR : net.IP
.masked : net.CIDR : same
.prefixLength : net.CIDR : int
quantity : string : kubernetes.Quantity
.isInteger : kubernetes.Quantity : bool
.asInteger .sign sign : kubernetes.Quantity : int
.asApproximateFloat : kubernetes.Quantity : double
.add .sub : kubernetes.Quantity kubernetes.Quantity|int : same
.isGreaterThan .isLessThan : kubernetes.Quantity kubernetes.Quantity : bool
.compareTo : kubernetes.Quantity kubernetes.Quantity : int
format.dns1123Label format.dns1123Subdomain format.dns1035Label format.qualifiedName format.labelValue :  : kubernetes.NamedFormat
format.dns1123LabelPrefix format.dns1123SubdomainPrefix format.dns1035LabelPrefix :  : kubernetes.NamedFormat
format.uri format.uuid format.byte format.date format.datetime :  : kubernetes.NamedFormat
format.named : string : optional_type
.validate : kubernetes.NamedFormat string : optional_type
jsonpatch.escapeKey : string : string
.serviceAccount : kubernetes.authorization.Authorizer string string : same
.path : kubernetes.authorization.Authorizer string : kubernetes.authorization.PathCheck
.group : kubernetes.authorization.Authorizer string : kubernetes.authorization.GroupCheck
.resource : kubernetes.authorization.GroupCheck string : kubernetes.authorization.ResourceCheck
.subresource .namespace .name .fieldSelector .labelSelector : kubernetes.authorization.ResourceCheck string : same
.check : kubernetes.authorization.ResourceCheck|kubernetes.authorization.PathCheck string : kubernetes.authorization.Decision
.allowed .errored : kubernetes.authorization.Decision : bool
.reason .error : kubernetes.authorization.Decision : string
semver : string : kubernetes.Semver
semver : string bool : kubernetes.Semver
isSemver : string : bool
isSemver : string bool : bool
.major .minor .patch : kubernetes.Semver : int
.isGreaterThan .isLessThan : kubernetes.Semver kubernetes.Semver : bool
.compareTo : kubernetes.Semver kubernetes.Semver : int";

pub(crate) struct Signature {
    pub parameters: Vec<&'static str>,
    pub result: &'static str,
}

/// The overloads of a function.
pub(crate) fn of(name: &str) -> &'static [Signature] {
    static ALL: LazyLock<HashMap<&str, Vec<Signature>>> = LazyLock::new(|| {
        let mut all: HashMap<_, Vec<_>> = HashMap::new();
        for line in TABLE.lines() {
            let mut columns = line.split(':').map(str::trim);
            let names = columns.next().unwrap_or_default();
            let parameters = columns.next().unwrap_or_default();
            let result = columns.next().unwrap_or_default();
            for name in names.split(' ') {
                let parameters = parameters.split_whitespace().collect();
                all.entry(name)
                    .or_default()
                    .push(Signature { parameters, result });
            }
        }
        all
    });
    ALL.get(name).map_or(&[], Vec::as_slice)
}

/// Whether a function's second argument is a regular expression.
pub(crate) fn takes_pattern(name: &str) -> bool {
    matches!(name, "matches" | ".matches" | ".find" | ".findAll")
}
