# The public names, for type checkers and for lazy-loader, which only imports from within this package.

from .cluster import LocalCluster as LocalCluster
from .cluster import NodeProcess as NodeProcess
from .simulation import NotSimulated as NotSimulated
from .simulation import ServiceError as ServiceError
from .simulation import Sim as Sim
from .simulation import SimulationFailed as SimulationFailed
from .simulation import simulate as simulate
from .state_machine import check_state_machine as check_state_machine
